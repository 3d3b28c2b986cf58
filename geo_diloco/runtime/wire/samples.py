"""The answers from which a fine-tune's report is made. A status carries them, and a learner may supply them."""

from __future__ import annotations

from typing import Annotated, Self

from pydantic import BaseModel, ConfigDict, Field, RootModel, model_validator

SAMPLE_BYTES_MAX = 256 << 10
SCORES_MAX = 32
PEERS_MAX = 32
_Text = Annotated[str, Field(max_length=2000)]
_Texts = Annotated[list[_Text], Field(max_length=8)]
_ShortText = Annotated[str, Field(max_length=128)]
_Peers = Annotated[list[_ShortText], Field(max_length=PEERS_MAX)]


def recites(answer: str, right: str) -> bool:
    """Return whether an answer, which may have been cut, begins as the right one."""
    answer = answer.strip()
    right = right.strip()
    return bool(answer) and right.startswith(answer[: len(right)])


class _SampleModel(BaseModel):
    model_config = ConfigDict(frozen=True, defer_build=True, allow_inf_nan=False)


class SampledAnswers(_SampleModel):
    """What the model answers at one commit."""

    commits: int
    answers: _Texts = []
    ends: Annotated[list[bool | None], Field(max_length=8)] = []  # None if the right answer is too long to tell
    general: Annotated[dict[_Text, _Text], Field(max_length=64)] = {}
    valid: Annotated[list[bool], Field(max_length=256)] = []  # for some rows, whether the answer has their `form`
    right_calls: Annotated[list[bool], Field(max_length=256)] = []  # whether those calls have the right values


class ExactScore(_SampleModel):
    """How many held-out answers the model of one commit gives exactly."""

    commit: int
    right: Annotated[int, Field(ge=0)]
    rows: Annotated[int, Field(ge=1, le=1 << 32)]  # one for each trained turn
    calls: Annotated[int, Field(ge=0)] = 0  # how many of those are tool calls
    right_calls: Annotated[int, Field(ge=0)] = 0

    @model_validator(mode="after")
    def _check_share(self) -> Self:
        if self.right > self.rows or not self.right_calls <= self.calls <= self.rows:
            raise ValueError("more right answers than rows")
        return self

    @property
    def share(self) -> float:
        return self.right / self.rows


class MeasuredDetails(_SampleModel):
    """The answers to the manifest's prompts at one commit, and the held-out loss of each source of a mixture."""

    at_commit: int
    texts: list[_Text]
    by_source: list[float | None]


class MeasuredScores(_SampleModel):
    """The bits per byte at one commit, and the accuracies on the owner's multiple-choice questions."""

    scored_commit: int
    values: Annotated[dict[_ShortText, Annotated[float, Field(ge=0, le=1e9)]], Field(max_length=SCORES_MAX)]


Sample = SampledAnswers | ExactScore | MeasuredDetails | MeasuredScores


class LearnerSample(RootModel[Sample]):
    """What a learner sends when it measures for the syncer."""

    model_config = ConfigDict(defer_build=True)


class Witnesses(_SampleModel):
    """The peers whose measurements of one commit count."""

    commit: int = 0
    loss: _Peers = []
    score: _Peers = []
    answers: _Peers = []


class SamplesInfo(_SampleModel):
    rows_id: Annotated[str, Field(max_length=64)] = ""  # equal for runs that measure the same tokens
    num_rows: int = 0
    has_turns: bool = False  # some rows have several answers
    repeated_answers: float = 0.0  # the share of held-out rows whose answer a training row has too
    is_chat: bool = False
    has_adapter: bool = False
    prompts: _Texts = []
    expected: _Texts = []
    before: SampledAnswers | None = None
    after: SampledAnswers | None = None
    best_snapshot: tuple[int, float] | None = None  # its commit and loss, when the run finished
    form: Annotated[str, Field(max_length=32)] = "text"  # an `AnswerForm`, unless the peer has a newer release
    is_narrow: bool = False  # the answers are labels, JSON or tool calls
    continues_fine_tune: bool = False
    hidden_answers_differ: bool = False  # keeps the verdict the same where the rows are left out
    scores: Annotated[list[ExactScore], Field(max_length=SCORES_MAX)] = []  # oldest first; empty if answers are long
    base_loss: float | None = None  # measured at the end, if the chain has no loss from before training
    first_witnesses: Witnesses | None = None
    last_witnesses: Witnesses | None = None
    owners_peers: _Peers = []  # the witnesses that ran on the owner's machine
    members: Annotated[dict[_ShortText, _ShortText], Field(max_length=PEERS_MAX)] = {}  # other witnesses' names

    def witnesses_at(self, commit: int) -> Witnesses:
        kept = self.last_witnesses if commit else self.first_witnesses
        return kept if kept is not None and kept.commit == commit else Witnesses(commit=commit)

    def with_witnesses(self, commit: int, **peers: list[str]) -> SamplesInfo:
        """Record who measured some parts of this commit. The keywords are fields of `Witnesses`."""
        witnesses = self.witnesses_at(commit).model_copy(update=peers)
        return self.model_copy(update={"last_witnesses" if commit else "first_witnesses": witnesses})

    def with_scores(self, scores: list[ExactScore]) -> SamplesInfo:
        """Add scores. Of too many, the first, the highest and the newest stay."""
        by_commit = {each.commit: each for each in (*self.scores, *scores)}
        kept = [by_commit[commit] for commit in sorted(by_commit)]
        while len(kept) > SCORES_MAX:
            kept.remove(min(kept[1:3], key=lambda each: each.share))
        return self.model_copy(update={"scores": kept})

    def has_fewer_right(self, commit: int) -> bool:
        """Return whether the model of this commit is known to get fewer answers right than the newest."""
        return any(each.commit == commit and each.share < self.scores[-1].share for each in self.scores)

    @property
    def recites_nothing(self) -> bool:
        """Whether no sampled answer begins as the right one."""
        answers = self.after.answers if self.after is not None else []
        matches = [recites(own, right) for own, right in zip(answers, self.expected, strict=False) if right]
        return not any(matches) if matches else self.hidden_answers_differ

    def without_member_names(self) -> SamplesInfo:
        """Call each member by the id of one of its peers. A member's name is its host name, unless it chose one."""
        ids = {name: peer[:8] for peer, name in self.members.items()}
        return self.model_copy(update={"members": {peer: ids[name] for peer, name in self.members.items()}})

    def without_rows(self) -> SamplesInfo:
        """Leave out the held-out rows, and the answers to them."""
        hidden: dict[str, object] = {"prompts": [], "expected": [], "hidden_answers_differ": self.recites_nothing}
        for name in ("before", "after"):
            if (answers := getattr(self, name)) is not None:
                hidden[name] = answers.model_copy(update={"answers": []})
        return self.model_copy(update=hidden)
