"""Reading, fitting and enforcing the limits."""

from pathlib import Path

import pytest

from geo_diloco.config import PeerConfig, load_peer_config, peer_config_from
from geo_diloco.config.quantities import num_bytes
from geo_diloco.errors import ConfigError, ResourceError
from geo_diloco.node.control.limits import GRACE_S, UsageLimits
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.resources.estimates import check_limits, estimate, fit_data_cache
from geo_diloco.node.resources.fitting import fit_learner
from geo_diloco.node.startup.assets import check_download
from tests.support.node.large_run import LAYOUT, MANIFEST


def test_units_are_read_from_flags_the_environment_and_a_file(tmp_path: Path) -> None:
    file = tmp_path / "peer.toml"
    file.write_text('max_memory = "2 GiB"')
    config = load_peer_config({"max_disk": "1.5GB"}, environment={"GEO_DILOCO_LEAVE_WITHIN": "2m"}, file=file)
    assert (config.max_memory, config.max_disk, config.leave_within) == (2 << 30, 1_500_000_000, 120)


@pytest.mark.parametrize(
    ("key", "values"),
    [
        ("hours", ["22:00", "25:00-07:00", "07:00-07:00", "1:60-2:00", "1:00-2:00,", 22]),
        ("max_memory", ["8", 8192, True, "-1GB", "1,5GB", "9" * 5000]),
        ("leave_within", ["soon", "-1s", "nan", "25h", True]),
    ],
)
def test_bad_values_name_their_setting(key: str, values: list[object]) -> None:
    for value in values:
        with pytest.raises(ConfigError, match=f"{key} = .*allowed is"):
            peer_config_from({key: value})


def test_the_micro_batch_and_cache_shrink_until_the_run_fits() -> None:
    disk = estimate(MANIFEST, LAYOUT, "learner").disk_bytes
    config = PeerConfig(device="cpu", max_memory=2 * 10**9, max_disk=800_000_000)
    plan = fit_learner(MANIFEST, LAYOUT, config.model_copy(update={"max_memory": 900_000_000}))
    check_limits(MANIFEST, LAYOUT, "learner", config, training_bytes=plan.needed_bytes)
    with pytest.raises(ResourceError, match="pass a --max-memory above") as caught:
        fit_learner(MANIFEST, LAYOUT, config.model_copy(update={"max_memory": 760_000_000}))
    advised = num_bytes(str(caught.value).split("above ")[1].split(",")[0])
    assert fit_learner(MANIFEST, LAYOUT, config.model_copy(update={"max_memory": advised + 10**6})).fits
    assert fit_data_cache(MANIFEST, LAYOUT, config) == (700_000_000 - disk) // 2
    assert fit_data_cache(MANIFEST, LAYOUT, PeerConfig()) == PeerConfig().data_cache


@pytest.mark.parametrize("key", ["max_memory", "max_disk"])
def test_a_limit_is_checked_at_the_start_and_while_running(key: str, tmp_path: Path) -> None:
    config, folder, flag = peer_config_from({key: "1MB"}), RunDir(tmp_path), key.replace("_", "-")
    with pytest.raises(ResourceError, match=flag):
        check_limits(MANIFEST, LAYOUT, "follower", config)
    folder.chain.write_bytes(bytes(2 * 10**6))
    limits = UsageLimits(config, folder)
    assert limits.over_memory() == (key == "max_memory")
    limits.check(0)
    with pytest.raises(ResourceError, match=flag):
        limits.check(GRACE_S)


def test_a_download_larger_than_the_disk_limit_is_refused() -> None:
    check_download("the corpus", 10**7, max_disk=0)
    check_download("the corpus", 10**7, max_disk=10**7)
    with pytest.raises(ResourceError, match=r"10\.0 MB.*1\.00 MB"):
        check_download("the corpus", 10**7, max_disk=10**6)
