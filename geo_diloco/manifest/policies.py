"""The decisions of the protocol core that changed between its revisions.

A live peer follows every policy. A replay follows those of the revision on its tape, so that it makes the decisions of
the release that wrote the tape.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass, field, fields
from typing import Any


def _since(revision: int) -> Any:
    return field(metadata={"since": revision})


@dataclass(frozen=True, slots=True)
class Policies:
    """Which policies a revision follows. Add a field for each change that would make an older tape diverge."""

    follows_cadence: bool = _since(1)
    """The syncer schedules rounds by the learners' measured speeds."""
    plans_roster: bool = _since(1)
    """Seats go to reachable standbys, roster changes go first, and an elector that leaves gives up its seat."""
    elects_unseated_standbys: bool = _since(1)
    warns_without_majority: bool = _since(1)
    waits_for_loading_learners: bool = _since(1)
    """A syncer is not cut off while learners load their first batch, also in a run without leased shares."""
    reports_speed_on_welcome: bool = _since(1)
    rebases_long_steps: bool = _since(1)
    """The work of a step that outlasted many rounds is carried to the newest version."""
    expects_decided_uploads: bool = _since(1)
    """An upload that the syncer no longer expects is logged without a warning."""

    awaits_uploads: bool = _since(2)
    """A round waits for announced deltas that are still being uploaded."""
    pools_upload_rates: bool = _since(2)
    """A learner's upload rate is its recent bytes over their time, not a mean of rates."""
    splits_sparse_outliers: bool = _since(2)
    """The sparse codec gives outliers a level of their own, instead of using Lloyd's algorithm."""

    checks_sender_role: bool = _since(3)
    """Only a peer with the right role can push entries, stop a peer or delay an election."""
    checks_reforms: bool = _since(3)
    """A reform needs the owner's signature, and an entry cannot bypass the durable chain."""
    follows_deep_reforms: bool = _since(3)
    """A peer follows a reform across later terms, and one that abandons every entry that it knows."""
    forgets_old_conflicts: bool = _since(3)
    """Two entries signed for one position no longer matter once the chain has reached a later term."""
    repairs_lost_updates: bool = _since(3)
    """A damaged update is fetched again, unless a snapshot contains it."""
    screens_against_live_peers: bool = _since(3)
    """Screening compares a delta with live learners and with the chain's norms."""

    fuses_int4_merge: bool = _since(4)

    fuses_sparse_merge: bool = _since(5)
    paces_overload: bool = _since(5)
    """An overloaded syncer lengthens the interval."""
    detects_dead_syncer: bool = _since(5)
    """An elector drops its promise to a syncer whose port refuses connections."""

    closes_runs: bool = _since(6)
    """Learners stop when the budget is trained, and a closing round merges their last work."""
    tolerates_slow_elections: bool = _since(6)
    """The election's time limits grow after failures, and late votes count."""
    confirms_dead_syncer: bool = _since(6)
    """One refused connection does not end a promise, and an elector that hears the syncer keeps it."""
    ends_handover_at_reform: bool = _since(6)
    """A former syncer does not repeat its `Release` on a later branch."""
    tries_collectors: bool = _since(6)
    """A collector begins with one fragment, gets more as it keeps up, and has a time limit for each round."""
    ignores_slow_receivers: bool = _since(6)
    """A slow collector does not lower a learner's estimate of its own uplink."""
    excuses_lagging_learners: bool = _since(6)
    """A learner that misses two sweeps does not shrink the merges, and one with a slow downlink is warned."""
    answers_overdue_rounds: bool = _since(6)
    """A learner with a slow uplink does not skip a round that has been open for a whole interval."""
    frees_round_slots: bool = _since(6)
    """A round stops waiting for a minority before it would keep another round from opening."""
    overlaps_remote_merges: bool = _since(6)
    """A closed round whose fragment has a collector does not keep another round from opening."""
    ends_overload_promptly: bool = _since(6)
    """Learners report their download rates, and the schedule returns to what the links were just measured to carry."""

    takes_plans: bool = _since(7)
    """Plans arrive as events. The planner in `syncer/released` made those of earlier revisions."""
    counts_sparse_share: bool = _since(7)
    """A sparse contribution claims only the share of the work that it holds, and the last one is dense."""
    widens_carry_cap: bool = _since(7)
    """The limit on the carry leaves room for what a sparse codec has not sent."""
    closes_with_all_work: bool = _since(7)
    """Closing rounds wait while bytes move, send a dense update, and end a fine-tune at its learners' mean."""
    pools_download_rates: bool = _since(7)
    """A learner's download rate covers several updates, and its link is not blamed if most are behind."""

    limits_handed_in_work: bool = _since(8)
    """In a script run, a merge of handed-in work has no outer momentum if it lacks a learner."""
    weighs_delayed_learners: bool = _since(8)
    """A learner keeps its weight while it reconnects, stalls or hands in its work, and through one long step."""
    closes_stuck_rounds: bool = _since(8)
    """A round with only late work does not wait for ever for a learner that delivers only to other fragments."""

    bounds_lead: bool = _since(9)
    """In a run with a budget, a learner's limit lets it train only a little beyond its last report."""
    closes_scripts_plainly: bool = _since(9)
    """A script run's closing rounds have no outer momentum, even if no plan came in time to end it."""
    steadies_script_limits: bool = _since(9)
    """In a script run, work that is merged before its learner has reported it does not lower the limits."""
    finishes_abandoned_merges: bool = _since(9)
    """A learner ignores the refusal of work whose merge it is still adopting, after a reform has abandoned that."""
    carries_late_steps: bool = _since(9)
    """The limit on the carry leaves room for the steps that a learner took while its delta was being merged."""

    rests_learners: bool = _since(10)
    """Measurements and audits by learners are spaced by the pauses that those report."""
    leases_minutes: bool = _since(10)
    """On a large corpus, a learner requests five minutes of data, which its loader reads ahead."""

    draws_panels: bool = _since(11)
    """Evaluators and auditors are drawn at random from the learners with a record."""


_FIRST_REVISIONS: dict[str, int] = {each.name: each.metadata["since"] for each in fields(Policies)}

CORE_REVISION = max(_FIRST_REVISIONS.values())
"""Revision of the protocol core's policies. Live peers use this one, and a replay uses the one on its tape."""


@functools.lru_cache(maxsize=CORE_REVISION + 1)
def policies_of(revision: int) -> Policies:
    """Return the policies of a core revision."""
    return Policies(**{name: revision >= first for name, first in _FIRST_REVISIONS.items()})
