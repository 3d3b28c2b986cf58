"""Convert a peer's status to Prometheus metrics. Values that the peer does not know are left out."""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from contextlib import suppress

from prometheus_client import Metric
from prometheus_client.registry import Collector

from geo_diloco.common.observability import printable
from geo_diloco.monitoring.health import CODES, STATES, assess
from geo_diloco.monitoring.problems import silent_sites
from geo_diloco.protocol.metrics import NAME_CHARACTERS_MAX
from geo_diloco.protocol.reasons import Why
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.version import __version__

LEARNERS_MAX = 100
"""The most learners that get their own time series; the largest contributors are chosen. Totals cover all learners."""
LABEL_MAX = 64


class StatusCollector(Collector):
    """The metrics of one status. Every series has a `run` label with the first 8 characters of the run id."""

    def __init__(self, status: RunStatus) -> None:
        self._status = status
        self._families: dict[str, Metric] = {}
        self._add_peer()
        if status.role:
            self._add_run()
            self._add_health()
            self._add_training()
            self._add_backup()
        if status.role == "syncer":
            self._add_rounds()
            self._add_learners()

    def collect(self) -> Iterable[Metric]:
        return self._families.values()

    def _add(self, metric: str, value: float | None, description: str, /, **labels: str) -> None:
        """Add a sample. A name that ends in `_total` is a counter; any other is a gauge."""
        if value is None:
            return
        name = f"geo_diloco_{metric}"
        if name not in self._families:
            kind = "counter" if name.endswith("_total") else "gauge"
            self._families[name] = Metric(name.removesuffix("_total"), description, kind)
        length_max = NAME_CHARACTERS_MAX if "metric" in labels else LABEL_MAX  # cut names could collide
        labels = {key: printable(text[:length_max]) for key, text in labels.items()}
        with suppress(OverflowError):  # another peer may report any integer
            self._families[name].add_sample(name, {"run": self._status.run[:8], **labels}, float(value))

    def _add_peer(self) -> None:
        status, add = self._status, self._add
        role = "standby" if status.role == "follower" and status.election else status.role or "starting"
        add("info", 1, "Identity of this peer.", name=status.name, peer=status.peer, role=role, version=__version__)
        add("syncer", role == "syncer", "1 if this peer is the syncer.")
        is_connected = bool(status.connected or status.served_by)
        add("connected", is_connected, "1 if this peer is the syncer or is connected to it.")
        add("finished", status.finished, "1 if the run is finished.")
        add("received_bytes_total", status.bytes_in, "Bytes that this process received from peers.")
        add("sent_bytes_total", status.bytes_out, "Bytes that this process sent to peers.")
        add("transfers", len(status.transfers), "Transfers in progress.")
        add("disk_bytes", status.disk_bytes or None, "Size of this peer's folder.")

    def _add_run(self) -> None:
        """Add the metrics of the whole run.

        Its totals are gauges rather than counters, because they survive restarts and can fall after a restore.
        """
        status, add = self._status, self._add
        add("term", status.term, "Election term.")
        add("commits", status.commits, "Commits in the run.")
        add("merged_tokens", status.tokens_total, "Tokens merged in the run.")
        add("progress_ratio", status.progress, "Completed fraction of the run.")
        add("heldout_loss", status.current_loss, "Last held-out loss in nats per token.")
        for name, value in status.reported_values.items():
            add("reported_metric", value, "Median of a metric that the learners report.", metric=name)
        add("learning_rate", status.learning_rate, "The schedule's learning rate, without any learner's warm-up.")
        add("merged_tokens_per_second", status.activity.tokens_per_s, "Recent rate of merged tokens.")
        add("idle_seconds", status.activity.idle_s, "Time since the last commit, or since this peer started.")

    def _add_health(self) -> None:
        health, add = assess(self._status), self._add
        for state in STATES:
            add("health", state == health.state, "1 for the run's state as this peer sees it.", state=state)
        found = {problem.code for problem in health.problems}
        for code in CODES:
            add("problem", code in found, "1 while this peer sees the problem.", code=code)
        add("remaining_seconds", health.eta_s, "Estimated time until the run ends.")
        add("failover_possible", health.failover.possible, "1 if a standby could replace the syncer.")

    def _add_training(self) -> None:
        status, add = self._status, self._add
        if status.role != "learner":
            return
        add("training_steps", status.step, "This learner's inner steps, across restarts.")
        add("training_tokens", status.tokens, "Tokens that this learner trained on, across restarts.")
        add("training_merged_tokens", status.tokens_merged, "This learner's tokens that were merged.")
        add("training_loss", status.loss, "This learner's last training loss.")
        add("training_paused", bool(status.pause_reasons), "1 while this learner is paused.")

    def _add_backup(self) -> None:
        backup, add = self._status.backup, self._add
        if self._status.election is not None:
            add("backup_enabled", backup is not None, "1 if this peer writes backups while it is the syncer.")
        if backup is not None:
            add("backup_interval_seconds", backup.every_s, "Configured time between backups.")
            add("backup_pending_seconds", backup.pending_s, "Time for which this syncer has had work to back up.")
            add("backup_failures", backup.failures, "Failed backups since the last successful one.")
            add("backup_success_timestamp_seconds", backup.saved_at, "Unix time of this process's last backup.")

    def _add_rounds(self) -> None:
        status, add = self._status, self._add
        if status.schedule is not None:
            add("quorum", status.schedule.quorum, "Contributions that a round needs.")
        if status.rounds:
            last = status.rounds[-1]
            add("round_participants", last.participants, "Learners merged in the last round.")
            add("round_quorum_wait_seconds", last.quorum_wait_ms / 1000, "The last round's wait for its quorum.")
            add("round_grace_seconds", last.grace_ms / 1000, "The last round's grace window.")
        if (election := status.election) is not None:
            add("electors", len(election.electors), "Electors on the roster.")
            add("electors_online", sum(each.here for each in election.electors), "Electors heard from recently.")
            add("standbys", len(election.standbys or ()), "Standbys that are online.")

    def _add_learners(self) -> None:
        status, add = self._status, self._add
        silent = {each.peer for each in silent_sites(status)}
        expected = [each for each in status.learners if each.connected or each.peer in silent]
        heard = [each for each in expected if each.peer not in silent and each.state != Why.SILENT.name]
        add("learners", len(heard), "Connected learners that are not silent.")
        add("learners_flagged", len(status.standings), "Learners that are excluded or had work rejected.")
        for each in heapq.nlargest(LEARNERS_MAX, expected, key=lambda each: (each.tokens_merged, each.peer)):
            labels = {"peer": each.peer, "name": each.host}
            add("learner_merged_tokens", each.tokens_merged, "Tokens merged from a learner.", **labels)
            silent_s = each.idle_s if each.peer in silent else 0
            add("learner_silent_seconds", silent_s, "For how long a site has been silent or out of reach.", **labels)
            rate = each.tokens_per_s if each.is_reporting else 0
            add("learner_tokens_per_second", rate, "A learner's training speed.", **labels)
            if not each.is_reporting:
                continue
            add("learner_loss", each.loss, "The training loss that a learner reports.", **labels)
            add("learner_learning_rate", each.learning_rate, "The learning rate that a learner reports.", **labels)
            add("learner_gradient_norm", each.gradient_norm, "A learner's gradient norm before clipping.", **labels)
            add("learner_upload_bytes_per_second", each.upload_bytes_per_s, "A learner's upload speed.", **labels)
