"""The exposition of a status, the `metrics` setting, and the kit's Prometheus files."""

import math
import re

import pytest
from prometheus_client import generate_latest

from geo_diloco.config import peer_config_from
from geo_diloco.config.listen import offset_port
from geo_diloco.errors import ConfigError
from geo_diloco.monitoring.health import CODES
from geo_diloco.monitoring.metrics import LABEL_MAX, LEARNERS_MAX, StatusCollector
from geo_diloco.runtime.wire.status import LearnerInfo, RunStatus
from tests.support.scraping import KIT, needs_prometheus, promtool, samples

NAMES = {'a"} 1\nup{b="\\': 'a"} 1?up{b="\\', "\x1b[2J\ud800": "?[2J?", "東京": "東京", "x" * 999: "x" * LABEL_MAX}


def exposition(*learners):
    rows = [LearnerInfo(peer=f"{index:064x}", connected=True, **each) for index, each in enumerate(learners)]
    return generate_latest(StatusCollector(RunStatus(run="a" * 40, role="syncer", learners=rows))).decode()


@pytest.mark.parametrize("name", NAMES, ids=range(len(NAMES)))
def test_names_stay_text(name):
    (sample,) = samples(exposition({"host": name}), "learner_merged_tokens")
    assert sample.labels["name"] == NAMES[name]


def test_a_silent_learner_is_not_counted_and_has_no_old_values():
    values = {"loss": 2.0, "tokens_per_s": 5.0, "learning_rate": 0.1, "gradient_norm": 0.5}
    text = exposition(values | {"host": "south"}, values | {"host": "north", "doing_code": "silent", "idle_s": 390.0})

    def by_name(metric):
        return {each.labels["name"]: each.value for each in samples(text, f"learner_{metric}")}

    assert samples(text, "learners")[0].value == 1
    assert by_name("silent_seconds") == {"south": 0, "north": 390}
    assert by_name("tokens_per_second") == {"south": 5, "north": 0}
    for metric in ("loss", "learning_rate", "gradient_norm"):
        assert by_name(metric) == {"south": values[metric]}


def test_a_silent_volunteer_raises_no_alert():
    text = exposition({"doing_code": "silent", "idle_s": 390.0, "is_volunteer": True})
    assert [each.value for each in samples(text, "learner_silent_seconds")] == [0]
    assert samples(text, "learners")[0].value == 0


def test_only_the_largest_contributors_get_series():
    text = exposition(*({"tokens_merged": index} for index in range(1000)))
    assert samples(text, "learners")[0].value == 1000
    assert {each.value for each in samples(text, "learner_merged_tokens")} == set(range(1000 - LEARNERS_MAX, 1000))


def test_unknown_and_oversized_values_are_left_out():
    text = exposition({"loss": math.inf, "upload_bytes_per_s": 10**400}, {})
    assert [each.value for each in samples(text, "learner_loss")] == [math.inf]
    assert len(samples(text, "learner_upload_bytes_per_second")) == 1
    assert not samples(text, "heldout_loss")


@pytest.mark.parametrize(("rollback", "expected"), [(0, [2.5]), (7, [2.5]), (8, [])])
def test_the_loss_of_discarded_weights_is_left_out(rollback, expected):
    status = RunStatus(run="a" * 40, role="syncer", heldout=[(7, 2.5, 0.0)], rollback=rollback)
    assert [
        each.value for each in samples(generate_latest(StatusCollector(status)).decode(), "heldout_loss")
    ] == expected


@pytest.mark.parametrize(("given", "following"), [(9000, "9001"), ("[::1]:80", "[::1]:81"), (0, "0"), ("none", "")])
def test_a_second_process_takes_the_next_port(given, following):
    assert offset_port(peer_config_from({"metrics": given}).metrics, 1) == following


@pytest.mark.parametrize("given", [True, -1, 65536, "localhost", "http://localhost:80", ":80", "::1:80"])
def test_a_bad_address_is_explained(given):
    with pytest.raises(ConfigError, match=r"metrics.*HOST:PORT"):
        peer_config_from({"metrics": given})


def test_every_alert_has_a_case_and_known_codes():
    rules, cases = (KIT / "alerts.yml").read_text(), (KIT / "alerts_test.yml").read_text()
    assert set(re.findall(r"GeoDiloco\w+", rules)) == set(re.findall(r"GeoDiloco\w+", cases))
    assert set(re.findall(r'code="(\w+)"', rules)) <= set(CODES)


@needs_prometheus
def test_promtool_accepts_the_kit_and_the_exposition():
    promtool("check", "config", "prometheus.yml")
    promtool("test", "rules", "alerts_test.yml")
    promtool("check", "metrics", stdin=exposition(*({"host": name, "loss": math.nan} for name in NAMES)))
