"""The curves and the list of changes are bounded, and span the whole run."""

from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace

from geo_diloco.common.observability import EventLog
from geo_diloco.common.peer_names import PeerNames
from geo_diloco.manifest import RunRules
from geo_diloco.node.services.history import (
    ALL_SITE_ROWS_MAX,
    CHANGES_MAX,
    SAMPLE_S,
    SITE_ROWS_MAX,
    SITES_MAX,
    RunHistory,
)
from geo_diloco.protocol.amendments import UNSTRETCHED, Amended, Changes, rules_at
from geo_diloco.protocol.events import Totals
from geo_diloco.protocol.reasons import Why
from geo_diloco.protocol.status import LearnerStatus, PeerStatus
from geo_diloco.runtime.wire.status import RunStatus

STATUS = PeerStatus(
    role="syncer",
    branch="",
    lineage=0,
    term=1,
    seq=0,
    finished=None,
    num_commits=0,
    tokens_total=0,
    progress=0.0,
    rules=RunRules(),
    amended=(),
    heldout=(),
    versions=(),
    totals=(Totals(1, 1, 100, 0.0), Totals(1001, 1001, 100_100, 0.0)),
)
LEARNER = LearnerStatus(
    peer="a",
    host="",
    connected=True,
    step=1,
    tokens=1,
    step_time_us=1,
    loss=2.0,
    upload_bytes_per_s=0,
    share=None,
    doing=Why.TRAINING(),
    uplink="",
    tokens_per_s=50,
    learning_rate=0.01,
    gradient_norm=0.5,
)


def history_of(earlier=None):
    return RunHistory(earlier or RunStatus(), EventLog(), lambda: PeerNames({"a": "north"}, {}), None)


def shown(history):
    return RunStatus.parse(RunStatus(**history.fields()).to_json())


def amend(history, seq, lineage=0, roster_seq=0, **changes):
    amended = ()
    if changes:
        fields = {"branch": "", "owner": "", "number": 1, "stretch": UNSTRETCHED, "order": ""}
        amended = (Amended(seq=seq, changes=Changes(**changes), **fields),)
    status = replace(STATUS, lineage=lineage, amended=amended, rules=rules_at(RunRules(), amended))
    history.note_changes(status, SimpleNamespace(seq=seq, lineage=lineage, roster_seq=roster_seq, heads=[]))


def test_a_long_curve_is_even_and_ends_with_the_newest_row():
    history = history_of()
    silent = replace(LEARNER, peer="b", doing=Why.SILENT())
    for tokens in range(1500):
        history.sample(replace(STATUS, tokens_total=tokens, learners=(LEARNER, silent)))
    (site,) = shown(history).sites
    assert (site.name, len(site.rows), site.rows[0].tokens) == ("north", SITE_ROWS_MAX, 0)
    assert site.rows[-1] == (1499, 2.0, 50, 0.01, 0.5)
    assert max(after.tokens - before.tokens for before, after in pairwise(site.rows)) <= 2 * 1500 / SITE_ROWS_MAX


def test_a_silence_leaves_a_gap():
    history = history_of()
    for tokens, doing in enumerate((Why.TRAINING(), Why.SILENT(), Why.TRAINING())):
        history.sample(replace(STATUS, tokens_total=tokens, learners=(replace(LEARNER, doing=doing),)))
    assert [(row.loss, row.tokens_per_s) for row in shown(history).sites[0].rows] == [(2, 50), (None, 0), (2, 50)]


def test_many_learners_share_the_rows_and_another_peer_can_go_on():
    history = history_of()
    for tokens in range(200):
        learners = tuple(replace(LEARNER, peer=f"{tokens // 190}-{number}") for number in range(20 - tokens // 10))
        history.sample(replace(STATUS, tokens_total=tokens, learners=learners))
    sites = shown(history).sites
    assert len(sites) == SITES_MAX
    assert sum(len(each.rows) for each in sites) <= ALL_SITE_ROWS_MAX
    assert shown(history_of(shown(history))).sites == sites


def test_overridden_amendments_stay_listed_until_a_reform_abandons_them():
    history = history_of()
    amend(history, 11, quorum=2, eta=0.5)
    amend(history, 21, quorum=3)
    listed = [(each.tokens, each.settings) for each in shown(history).changes]
    assert listed == [(1100, "eta=0.5, quorum=2"), (2100, "quorum=3")]
    amend(history, 15, lineage=1, roster_seq=15)
    assert [each.seq for each in shown(history).changes] == [11]
    for seq in range(20, 20 + 2 * CHANGES_MAX):
        amend(history, seq, lineage=1, quorum=1)
    assert len(shown(history).changes) == CHANGES_MAX


def test_the_duration_counts_only_training_and_lasts_through_a_restart():
    history = history_of()
    for learners in ((LEARNER,), (), (replace(LEARNER, doing=Why.PAUSED()),)):
        history.sample(replace(STATUS, learners=learners))
    history = history_of(shown(history))
    history.sample(replace(STATUS, learners=(LEARNER,)))
    assert shown(history).training_s == 2 * SAMPLE_S
