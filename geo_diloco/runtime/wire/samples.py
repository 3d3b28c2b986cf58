"""The answers from which a fine-tune's report is made. A status carries them, and a learner may supply them."""

from __future__ import annotations

from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field

SAMPLE_BYTES_MAX = 256 << 10
_Text = Annotated[str, Field(max_length=2000)]
_Texts = Annotated[list[_Text], Field(max_length=8)]


class _SampleModel(BaseModel):
    model_config = ConfigDict(frozen=True, defer_build=True, allow_inf_nan=False)


class SampledAnswers(_SampleModel):
    """What the model answers at one commit."""

    commits: int
    answers: _Texts = []
    ends: Annotated[list[bool | None], Field(max_length=8)] = []  # None if the right answer is too long to tell
    general: Annotated[dict[_Text, _Text], Field(max_length=64)] = {}


class SamplesInfo(_SampleModel):
    rows_id: Annotated[str, Field(max_length=64)] = ""  # equal for runs that measure the same tokens
    num_rows: int = 0
    repeated_answers: float = 0.0  # the share of held-out rows whose answer a training row has too
    is_chat: bool = False
    has_adapter: bool = False
    prompts: _Texts = []
    expected: _Texts = []
    before: SampledAnswers | None = None
    after: SampledAnswers | None = None
    best_snapshot: tuple[int, float] | None = None  # its commit and loss, when the run finished

    def without_rows(self) -> SamplesInfo:
        """Leave out the held-out rows, and the answers to them."""
        hidden: dict[str, object] = {"prompts": [], "expected": []}
        for name in ("before", "after"):
            if (answers := getattr(self, name)) is not None:
                hidden[name] = answers.model_copy(update={"answers": []})
        return self.model_copy(update=hidden)
