"""Give every machine of a journey a simulated card without bfloat16, on which measuring goes wrong.

The model counts as large. A pass without gradients fits only in parts, the last measurement overflows float16, and the
result of a learner's second audit is still on its way when the run ends.
"""

import sys

import torch
from torch.nn.modules.module import register_module_forward_hook

CPU_PASS = "a forward pass on the CPU"
AUDITED = "an audit on the card"
TOKENS_MAX = 400


def use_card():
    import tests.support.simulated_device  # noqa: F401
    from geo_diloco.learner.evaluation import cost
    from geo_diloco.serving import program

    def report_cpu_pass(module, _, output):
        is_real = isinstance(module, torch.nn.Embedding) and type(output) is torch.Tensor
        if is_real and output.device.type == "cpu":
            print(CPU_PASS, file=sys.stderr)

    cost.LARGE_PARAMETERS = 0
    program._gpus = lambda config: []  # --device has no name for this kind of card
    register_module_forward_hook(report_cpu_pass)


def disturb_measurements():
    from geo_diloco.node.handlers.mailbox import Mailbox
    from geo_diloco.protocol.events import Audited

    requests = []
    audits = []
    set_request = Mailbox.set_evaluation_request
    send = Mailbox.send

    def note_request(mailbox, request):
        requests.append(request)
        set_request(mailbox, request)

    def delay_second_audit(mailbox, event):
        if isinstance(event, Audited):
            audits.append(event)
            print(AUDITED if event.losses else "", file=sys.stderr)
        if not isinstance(event, Audited) or len(audits) == 1:
            send(mailbox, event)

    def disturb(module, _, output):
        if not (isinstance(module, torch.nn.Embedding) and torch.is_inference_mode_enabled()):
            return None
        if output.shape[:-1].numel() > TOKENS_MAX:
            raise torch.OutOfMemoryError
        overflows = requests and requests[-1].is_final and torch.is_autocast_enabled(output.device.type)
        return output * torch.inf if overflows else None

    Mailbox.set_evaluation_request = note_request
    Mailbox.send = delay_second_audit
    register_module_forward_hook(disturb)


def only_cards_ran_the_model(run, status, folder):
    """Also chat with the export."""
    from tests.journeys import command, task

    (run.root / "questions").write_text(task.examples()[1][0][0] + "\n")
    run.begin("chat", "chat", folder, "--max-tokens", 8, variables={command.ANSWERS_VARIABLE: "questions"})
    run.expect_end("chat")
    assert any(word in run.log("chat") for word in task.COLOURS)
    said = "".join(each.read_text() for each in run.root.glob("**/*.log"))
    assert CPU_PASS not in said
    assert "overflows float16" in said
    assert status["heldout_measured_by"]
    assert [status["curve"][end][1] for end in (0, -1)] == [0, status["commits"]]
    if len(run.learners) > 1:
        assert AUDITED in said
