"""A fleet of learners that follow a tuner's plans, without a run."""

from dataclasses import replace
from types import SimpleNamespace

from geo_diloco.config import manifest_from_toml
from geo_diloco.planning.rules.tuner import REVIEW_MS, _TermTuner
from geo_diloco.protocol.plan import planned_step_tokens, rules_with_plan
from geo_diloco.protocol.syncer.fleet import FleetView, LearnerView
from geo_diloco.protocol.syncer.timing import ON_TIME

BUDGET = 200 * 1024
RATE = 0.001
PRETRAINING_RATE = 0.002
PARAMETERS = 10**7
FAST = 10**9
TEXT = f"""
model = {{ factory = "a:b" }}
data = {{ batch_size = 2, sequence_length = 512 }}
inner = {{ learning_rate = {RATE} }}
sync = {{ num_fragments = 4, interval_steps = 16 }}
outer = {{ eta = 1.0, mu = 0.0 }}
stop = {{ tokens = {BUDGET} }}
[adaptive]
batch_size = 2
learning_rate = {RATE}
betas = [0.9, 0.95]
interval_steps = 16
mu = 0.0
tokens = {BUDGET}
"""


class Fleet:
    """Feeds a tuner the learners that follow its plans. `speeds` has those that are connected."""

    def __init__(self, speeds, rules=None, smallest_step=1):
        self.speeds = dict(enumerate(speeds))
        self.manifest_rules = rules or manifest_from_toml(TEXT).rules()
        self.smallest_step = smallest_step
        self.plan = None
        self.timing = ON_TIME
        self.latest_commits = ()
        self.commits = 0
        self.merged = 0
        self.now = 0
        self.new_term()
        self.review(3)

    @property
    def rules(self):
        return rules_with_plan(self.manifest_rules, self.plan)

    def new_term(self):
        self.tuner = _TermTuner(self.view(), self.now)

    def step_of(self, number):
        return planned_step_tokens(self.rules, self.plan, str(number)) or self.rules.tokens_per_step

    def view(self):
        resting = self.plan.resting if self.plan else ()
        learners = [
            LearnerView(
                peer=str(number),
                is_expected=str(number) not in resting,
                step_tokens=max(self.smallest_step, self.step_of(number)) if self.commits else 0,
                proven_rate=round(1000 * speed) if self.commits else 0,
                upload_bytes_per_s=0,
                download_bytes_per_s=0,
                round_trip_ms=0,
                workload=None,
            )
            for number, speed in self.speeds.items()
        ]
        return FleetView(
            term=1,
            rules=self.rules,
            plan=self.plan,
            is_at_servers=False,
            learners=tuple(learners),
            has_begun=self.commits > 0,
            progress=self.merged / (self.rules.stop.tokens or float("inf")),
            merged_tokens=self.merged,
            num_commits=self.commits,
            num_elements=1000,
            pace_us=None,
            merge_ms=0,
            update_share=1.0,
            num_servers=1,
            timing=self.timing,
            latest_commits=self.latest_commits,
        )

    def review(self, count):
        for _ in range(count):
            self.now += REVIEW_MS
            self.plan = self.tuner.plan(self.view(), self.now)

    def train(self):
        """Let enough time and commits pass for any change to settle."""
        for _ in range(40):
            self.commits += 1
            self.review(4)

    def merge_sweep(self, steps, *, held_back=0):
        """Merge each fragment once, with this many steps of every learner."""
        size = self.step_of(0)
        delta = SimpleNamespace(
            first_step=0,
            last_step=steps,
            steps=1,
            tokens=size,
            tokens_unmerged=steps * size + held_back,
            weight=1 / len(self.speeds),
        )
        self.latest_commits += (SimpleNamespace(participants=[delta] * len(self.speeds)),) * 4
        self.commits += 4
        self.review(3)


def pretraining_rules(steps=10_000, optimizer="muon", *, is_exact=True):
    text = f"""
    model = {{ pretrained = "some/model", from_scratch = true }}
    data = {{ batch_size = 8, sequence_length = 128 }}
    inner = {{ optimizer = "{optimizer}", learning_rate = {PRETRAINING_RATE}, warmup_steps = 100 }}
    sync = {{ num_fragments = 4, interval_steps = 96 }}
    outer = {{ eta = 1.0, mu = 0.0 }}
    stop = {{ tokens = {1024 * steps} }}
    [adaptive]
    batch_size = 8
    learning_rate = {PRETRAINING_RATE}
    warmup_steps = 100
    interval_steps = 96
    merge = "rda"
    eta = 1.0
    mu = 0.0
    codec_up = "int4"
    codec_down = "int4"
    """
    return manifest_from_toml(text if is_exact else f"{text}tokens = {1024 * steps}").rules()


class Sites(Fleet):
    """Learners with these numbers of ranks, which never split their step. Each uploads `bytes_per_s`."""

    def __init__(self, ranks, rules, *, step_s=5.0, bytes_per_s=FAST, down_factor=1):
        self.step_s = step_s
        self.bytes_per_s = bytes_per_s
        self.down_factor = down_factor
        super().__init__(ranks, rules)
        self.train()

    def view(self):
        view = replace(super().view(), num_elements=PARAMETERS)
        if not self.commits:
            return view
        rates = {"upload_bytes_per_s": self.bytes_per_s, "download_bytes_per_s": self.down_factor * self.bytes_per_s}
        learners = [replace(each, step_tokens=1024 * self.speeds[int(each.peer)], **rates) for each in view.learners]
        return replace(view, learners=tuple(learners), pace_us=round(1e6 * self.step_s))

    def work(self, tokens, sweeps=10):
        """Train so many tokens, and return the rules at each review."""
        history = []
        for _ in range(4 * sweeps):
            self.commits += 1
            self.merged += tokens // (4 * sweeps)
            self.now += 2 * REVIEW_MS
            self.review(1)
            history.append(self.rules)
        return history
