"""Run the commands of "From a folder of text to a chat model" as written, at a tiny size and with a real bucket."""

import csv
import json
import os
import re
import shlex
import shutil
import signal
from contextlib import suppress

import pytest

from benchmarks.support.bucket import S3_VARIABLES, Nginx, SeaweedFS
from tests.support.peers import Peers
from tests.support.ports import free_port
from tests.support.urls import open_url
from tests.support.without_dht import without_dht  # noqa: F401

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(not (shutil.which("weed") and shutil.which("nginx")), reason="needs SeaweedFS and nginx"),
]
SMALL = "--sequence-length", 64, "--step-seconds", 0.1


class Collective(Peers):
    """Every machine has a state folder of its own. `words` replace the page's placeholders and sizes."""

    def __init__(self, root, page, bucket, nginx):
        super().__init__(root)
        self.nginx = nginx
        self.commands = re.findall(r"^geo-diloco (.+)", page, re.MULTILINE)
        self.url = f"{nginx.url}/friends"
        self.words = {"100M": "1M", "HOST": "127.0.0.1", "cuda": "cpu", "30": 2, "2B": "100M"}
        self.words |= {"150M": "5k", "s3://BUCKET/friends": bucket.url("public/friends")}
        self.words["https://FILES_HOST/friends"] = self.url

    def begin(self, name, command, *more, machine="owner"):
        arguments = [self.words.get(each, each) for each in shlex.split(command)]
        environment = os.environ | {"XDG_STATE_HOME": str(self.root / f"state-of-{machine}")}
        self.start(name, *arguments, *more, environment=environment, cwd=self.root, forks_children=True)

    def complete(self, name, command, *more, status=0):
        self.begin(name, command, *more)
        assert self.ended(name) == status, self.log(name)
        return self.log(name)

    def volunteer(self, name, command):
        self.words["NAME"] = name
        self.begin(name, command, "--device", "cpu", "--threads", 1, "--pace", 200, machine=name)

    def page(self, folder=""):
        with suppress(OSError), open_url(f"{self.url}/{folder}run.json") as answer:
            return json.load(answer)
        return {}

    def credit(self):
        return {each["name"]: each["tokens"] for each in self.page().get("leaders", ()) if each["tokens"]}


def write_inputs(root):
    (root / "corpus").mkdir()
    for part in range(40):
        text = "".join(f"The tide turned late on day {part * 100 + n}, at {n % 12} o'clock.\n" for n in range(100))
        (root / "corpus" / f"part-{part}.txt").write_text(text)
    turns = [(f"Day {n}?", f"At {n % 12}.") for n in range(400)]
    chats = [[{"role": "user", "content": ask}, {"role": "assistant", "content": answer}] for ask, answer in turns]
    (root / "chats.jsonl").write_text("".join(json.dumps({"messages": each}) + "\n" for each in chats))


@pytest.fixture
def run(repository, tmp_path, monkeypatch):
    for name, value in S3_VARIABLES.items():
        monkeypatch.setenv(name, value)
    write_inputs(tmp_path)
    (tmp_path / "s3").mkdir()
    with (
        SeaweedFS(tmp_path / "s3", {"other": b"data"}, free_port) as bucket,
        Nginx(tmp_path, f"proxy_pass {bucket.endpoint}/public/;", free_port()) as nginx,
        Collective(tmp_path, (repository / "docs/guides/collective.md").read_text(), bucket, nginx) as run,
    ):
        yield run


def test_the_same_volunteers_pretrain_and_teach_the_model_to_chat(run, tmp_path):
    with run:
        init, create, pretrain, join, cool, init_chat, teach, export = run.commands
        run.complete("init", init, *SMALL)
        run.complete("create", create, "--port", free_port(2))
        run.begin("owner", pretrain)
        invite = run.words["INVITE"] = run.wait(run.page, "the page")["invite"]
        for name in ("ada", "bob", "cyd"):
            run.volunteer(name, join)
        run.wait(lambda: run.credit().keys() == {"ada", "bob", "cyd"}, "everybody's work")
        assert run.press_ctrl_c("ada") == 0

        run.stop("owner", signal.SIGKILL)
        before = run.credit()
        run.begin("owner", pretrain)
        run.wait(lambda: all(run.credit()[each] > before[each] + 5000 for each in ("bob", "cyd")), "the resumed run")

        with run.asleep("bob"):
            run.complete("cool", cool)
            assert run.ended("owner") == 0
            first = run.page()
            pretrained = run.credit()
            assert (first["state"], first["invite"]) == ("finished", invite)
            assert sum(pretrained.values()) == first["tokens"]
            run.complete("init-chat", init_chat, *SMALL, "--epochs", 1000)
            run.begin("owner", teach)
            run.wait(lambda: run.credit()["cyd"] > pretrained["cyd"], "work in the second stage")
        run.wait(lambda: run.credit()["bob"] > pretrained["bob"], "the sleeper's work in the second stage")
        run.wait(lambda: run.page()["tokens"] > 100_000, "enough chats")
        run.complete("end", "finish chat")
        assert run.ended("owner") == 0
        run.complete("export", export)

        last = run.page()
        (stage,) = last["stages"]
        assert (last["state"], last["invite"], last["people"]) == ("finished", invite, 3)
        assert run.credit()["ada"] == pretrained["ada"]
        assert sum(run.credit().values()) == first["tokens"] + last["tokens"]
        assert run.page(stage["page"].removesuffix("index.html"))["tokens"] == stage["tokens"] == first["tokens"]
        downloads = [path for status, _, path in run.nginx.requests() if status == 200 and "/state/" in path]
        assert len({path.partition("/state/")[0] for path in downloads}) == 2
        for name in ("bob", "cyd"):
            assert run.press_ctrl_c(name) == 0
            assert "Traceback" not in run.log(name)
        run.complete("close", "group close friends")
        assert run.page() == last | {"invite": ""}

    with (tmp_path / "our-model/contributors.csv").open() as file:
        exported = {(row["id"], row["name"], int(row["tokens"])) for row in csv.DictReader(file)}
    assert exported == {(each["id"], each["name"], each["tokens"]) for each in last["leaders"]}
    assert "| ada |" in (tmp_path / "our-model/README.md").read_text()
    assert answer_of(tmp_path / "our-model").endswith("<|im_end|>")


def test_volunteers_wait_for_a_place_stay_hidden_and_train_with_a_trusted_member(run, tmp_path):
    with run:
        init, create, pretrain, join, *_ = run.commands
        run.complete("init", init, *SMALL)
        run.complete("create", create, "--port", free_port(2), "--json")
        invites = run.printed("create")
        run.words["INVITE"] = invites["invite"]
        run.begin("owner", pretrain)
        run.wait(run.page, "the page")
        run.complete("amend", "amend pretraining --set places=1")
        run.volunteer("ada", join)
        run.wait(lambda: "ada" in run.credit(), "the first volunteer's work")
        run.volunteer("bob", join)
        run.wait(lambda: run.page()["waiting"] == 1, "the waiting list")
        assert run.press_ctrl_c("ada") == 0
        run.wait(lambda: "bob" in run.credit(), "the work of the one who waited")
        run.complete("end", "finish pretraining")
        assert run.ended("owner") == 0
        pretrained = run.credit()
        run.complete("hide", "access pretraining --hide-name ada")

        address = "--announce", "127.0.0.1", "--port", free_port(), "--name", "second"
        address += "--publish", run.words["s3://BUCKET/friends"], "--public-url", run.url
        run.begin("second", "join", invites["members_invite"], *address, "--pace", 200, machine="second")
        run.wait(lambda: "is waiting for runs" in run.log("second"), "the member")
        run.complete("trust", "group trust friends second")
        assert "no members of friends match" in run.complete("trust", "group trust friends bob", status=2)
        run.complete("owner", "start run.toml --group friends --run-dir more --detach")
        run.wait(lambda: "to the syncer second" in run.log("bob"), "the volunteer to follow the member")
        detached = run.credit()
        run.wait(lambda: run.credit()["bob"] > detached["bob"], "the member to update the page")
        assert (len(run.page()["stages"]), run.credit()[""]) == (1, pretrained["ada"])
        left = run.credit()
        run.begin("owner", "start more")
        run.wait(lambda: run.credit()["bob"] > left["bob"], "the page of the owner that is back")
        run.complete("end", "finish more")
        assert run.ended("owner") == 0
        assert run.page()["state"] == "finished"
        assert run.credit()[""] == pretrained["ada"]
        assert run.credit().keys() <= {"", "bob", "second"}


def answer_of(folder):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(folder)
    messages = [{"role": "user", "content": "Day 3?"}]
    prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
    tokens = AutoModelForCausalLM.from_pretrained(folder).generate(**prompt, max_new_tokens=30, do_sample=False)
    return tokenizer.decode(tokens[0, prompt["input_ids"].shape[1] :])
