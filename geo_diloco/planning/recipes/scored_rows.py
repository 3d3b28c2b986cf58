"""Hold out and measure enough rows that a share of exact answers means something."""

from __future__ import annotations

import math
from dataclasses import replace
from statistics import fmean

from geo_diloco.learner.evaluation.cost import SLOW_S, forward_seconds
from geo_diloco.learner.evaluation.rows import AnswerSplitter, can_be_scored
from geo_diloco.learner.evaluation.samples import has_report
from geo_diloco.manifest import RunManifest
from geo_diloco.planning.recipes.inspection import Inspection

HELD_OUT_WANTED = 100
"""These give a share to within ten points."""
MEASURED_WANTED = 400
"""And these to within five."""
SHARE_MAX = 0.1
SPARING_ROWS_MIN = 500
"""A smaller corpus needs its rows for training, and a tenth of them would still give only a rough figure."""
BUDGET_SHARE = 0.05
"""A measurement reads at most this share of the run's tokens, which takes about a sixtieth of the training's time."""
_SAMPLED_ROWS = 200


def has_scored_answers(found: Inspection, length: int) -> bool:
    chat = found.manifest.data.chat
    if chat is None or chat.train_on != "assistant" or not has_report(found.manifest):
        return False
    examples = [each for source in found.sources for each in source.survey.examples[:_SAMPLED_ROWS]]
    if not examples:
        return False
    splitter = AnswerSplitter(found.encoder, length)
    return can_be_scored([turn for each in examples for turn in splitter.split(each)])


def with_more_held_out(found: Inspection) -> Inspection:
    data = found.manifest.data
    rows = sum(each.survey.rows for each in found.sources)
    if rows < SPARING_ROWS_MIN or any(each.files.heldout or not each.files.is_chat for each in found.sources):
        return found
    share = max(data.heldout_share, min(SHARE_MAX, round(HELD_OUT_WANTED / rows, 3)))
    sources = [replace(each, survey=replace(each.survey, training_share=1 - share)) for each in found.sources]
    return replace(found, manifest=replace(found.manifest, data=replace(data, heldout_share=share)), sources=sources)


def with_more_measured(manifest: RunManifest, found: Inspection, parameters: int, *, on_gpu: bool) -> RunManifest:
    data = manifest.data
    length = data.sequence_length
    has_test_rows = any(each.files.heldout for each in found.sources)
    held_out = math.inf if has_test_rows else data.heldout_share * sum(each.survey.rows for each in found.sources)
    lengths = [min(length, len(each)) for source in found.sources for each in source.survey.examples]
    row_tokens = fmean(lengths) if data.chat and data.chat.packing else length
    wanted = math.ceil(1.2 * min(MEASURED_WANTED, held_out) * row_tokens / length)  # packing leaves gaps
    within_budget = BUDGET_SHARE * manifest.stop.tokens / length
    within_time = SLOW_S / 2 / forward_seconds(parameters, length, on_gpu=on_gpu)
    sequences = max(manifest.evaluation.sequences, int(min(wanted, within_budget, within_time)))
    return replace(manifest, evaluation=replace(manifest.evaluation, sequences=sequences))
