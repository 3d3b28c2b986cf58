"""Say who measured what a fine-tune's report shows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from geo_diloco.runtime.wire.samples import SamplesInfo, Witnesses
from geo_diloco.runtime.wire.status import RunStatus

OWNER = "the owner's machine"


def witness_text(status: RunStatus, samples: SamplesInfo) -> str:
    """Return a few sentences, or "" if nothing is recorded. They hold names that members have chosen."""
    first = _machines(samples.first_witnesses or Witnesses(), samples)
    final = _machines(_final_witnesses(status, samples), samples)
    if not final:
        return ""
    sentences = [f"Measured by {_names(final)}."]
    if first and _names(first) != _names(final):
        sentences.append(f"The model before training was measured by {_names(first)}.")
    if any(len(set(each)) > 1 for each in (*final.values(), *first.values())):
        sentences.append("Where they differ, the median counts, or the worse of two.")
    unchecked: dict[str, list[str]] = {}
    for moment, witnesses in (("final", final), ("initial", first)):
        for part, machines in witnesses.items():
            if name := _sole_witness(machines):
                unchecked.setdefault(name, []).append(f"the {moment} {part}")
    for name, parts in unchecked.items():
        sentences.append(f"Nobody could check {_listed(parts)}, which {name} alone decided.")
    if samples.after is not None and "answers" not in final:
        sentences.append("Who gave the answers is not recorded.")
    return " ".join(sentences)


def _final_witnesses(status: RunStatus, samples: SamplesInfo) -> Witnesses:
    """A stored status may name only the learners that measured the loss."""
    final = samples.witnesses_at(status.commits or 0)
    return final.model_copy(update={"loss": status.heldout_measured_by or final.loss})


def _machines(witnesses: Witnesses, samples: SamplesInfo) -> dict[str, list[str]]:
    """Return the machine of each peer, for each part that was measured."""

    def machine(peer: str) -> str:
        if peer in samples.owners_peers:
            return OWNER
        return f"member {samples.members[peer]}" if peer in samples.members else f"peer {peer[:8]}"

    parts = {"loss": witnesses.loss, "score": witnesses.score, "answers": witnesses.answers}
    return {part: list(map(machine, peers)) for part, peers in parts.items() if peers}


def _sole_witness(machines: list[str]) -> str:
    """Return the machine that has the majority, unless it is the owner's. One with several GPUs has a peer for each."""
    ((name, count),) = Counter(machines).most_common(1)
    has_majority = 2 * count > len(machines)
    return name if has_majority and name != OWNER else ""


def _names(parts: dict[str, list[str]]) -> str:
    return _listed(sorted({name for machines in parts.values() for name in machines}))


def _listed(items: Iterable[str]) -> str:
    *others, last = items
    return f"{', '.join(others)} and {last}" if others else last
