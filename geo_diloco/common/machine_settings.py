"""The one declaration of each machine setting.

The fields of `config.PeerConfig`, the flags and help of the commands, the split between a learner and its standby, and
the stored settings are derived from it. `--help` imports this module, so it loads neither pydantic nor `config`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, Literal, NamedTuple, get_type_hints

if TYPE_CHECKING:  # type checkers read the declarations as the fields of a model
    from pydantic import BaseModel as _Model
else:
    _Model = object

_STATE_HOMES = {"win32": "~/AppData/Local", "darwin": "~/Library/Application Support"}
STATE = _STATE_HOMES.get(sys.platform, "~/.local/state") + "/geo_diloco"
"""The default of `config.state_root`, for help texts. XDG_STATE_HOME overrides it."""

NO_HOST = "none"
"""As `host`, it opens no port. As `dht_host`, it leaves out the DHT."""
UNSUPERVISED_VARIABLE = "UNSUPERVISED_GEO_DILOCO"
"""Makes `join` be its own peer, for a parent that kills or measures it. Releases refuse unknown `GEO_DILOCO_` names."""

Unit = Literal["size", "limit", "duration", "rate", "amount"]


class Setting(NamedTuple):
    """Everything about a machine setting except its name and type."""

    group: str
    """Its heading in the help of each command that has this heading (`cli.help.SECTIONS`)."""
    default: object
    help: str
    commands: tuple[Literal["start", "doctor"], ...] = ()
    """The commands besides `join` that list the flag. `doctor` also accepts the flags that it does not list."""
    scope: Literal["learner", "standby", "both"] = "standby"
    """Which process gets it when a learner runs a standby beside it. They share a rate or limit that both get."""
    stored: bool = False
    """Whether a founder or standby keeps it across restarts."""
    unit: Unit | None = None
    """How a number may be written: `2GB` as a size or a limit, `30s`, `10mbit`, or `50GB/day` as an amount."""
    within: tuple[float, float] | None = None
    """The range of a number without a unit."""
    flag: str = ""
    """The flag, if it is not the name with dashes. A switch otherwise also gets a `--no-` form."""
    metavar: str | None = None
    hidden: bool = False
    """Whether `--help` leaves the flag out, because only maintainers use it."""
    repeats: bool = False
    """Whether the flag of a text may be repeated. Commas then separate its values."""


def _group[**Arguments](
    declare: Callable[Concatenate[str, Arguments], Setting], heading: str
) -> Callable[Arguments, Any]:
    """Return a function that declares a setting of one group. It returns `Any`, to suit a field of any type."""
    return partial(declare, heading)


_general = _group(Setting, "")
_sharing = _group(Setting, "Sharing this machine")
_speed = _group(Setting, "Memory and speed")
_data = _group(Setting, "Data")
_network = _group(Setting, "Network")
_bandwidth = _group(Setting, "Bandwidth")
_monitoring = _group(Setting, "Monitoring")
_backups = _group(Setting, "Backups")
_advanced = _group(Setting, "Advanced")


class MachineSettings(_Model):
    """The settings, in the order in which help lists them."""

    volunteer: bool = _sharing(
        False,
        "Run at low priority with limits that suit a personal machine. Other flags override its choices.",
        scope="both",
    )
    hours: str = _sharing(
        "",
        "Train only at these local times, such as 22:00-07:00. [default: always]",
        scope="learner",
        metavar="FROM-TO",
    )
    when_idle: bool = _sharing(
        False, "Pause while you or other programs use this machine. [default: off]", scope="learner"
    )
    pause_on_battery: bool = _sharing(False, "Pause while on battery power. [default: off]", scope="learner")
    max_memory: int = _sharing(
        0,
        "Limit on main memory, such as 8GB. [default: no limit]",
        commands=("start", "doctor"),
        scope="both",
        stored=True,
        unit="limit",
        metavar="SIZE",
    )
    max_disk: int = _sharing(
        0,
        "Limit on this peer's folder, such as 20GB. [default: no limit]",
        commands=("start", "doctor"),
        scope="both",
        stored=True,
        unit="limit",
        metavar="SIZE",
    )
    leave_within: float = _sharing(
        0.0,
        "On SIGTERM, hand in work, save and exit within this time, such as 30s. [default: no limit]",
        commands=("start",),
        scope="both",
        stored=True,
        unit="duration",
        metavar="TIME",
    )

    device: str = _general(
        "auto",
        "Device to train on: auto, cpu, cuda[:N], xpu[:N] or mps. [default: auto]",
        commands=("start", "doctor"),
        scope="learner",
    )
    name: str = _general(
        "",
        "This machine's name, and yours in the run's credit. A group keeps the first. [default: host name or an id]",
        scope="both",
    )
    threads: int = _general(
        0,
        "CPU threads for torch and for merges, and tokenizer processes; 0 uses all cores. [default: 0]",
        commands=("start",),
        scope="learner",
        within=(0, 1024),
    )
    run_dir: Path | None = _general(
        None,
        f"Folder for this peer's files. [default: one in {STATE}/runs]",
        commands=("start", "doctor"),
        scope="learner",
    )

    parallel: Literal["ddp", "fsdp", "off"] | None = _speed(
        None, "Under torchrun, train as one learner on all ranks: ddp, fsdp or off. [default: off]", scope="learner"
    )
    dtype: Literal["auto", "float32", "bfloat16", "float16"] = _speed(
        "float32",  # for a script; the built-in training loop uses "auto" if the setting is not given
        "Precision of the computation: auto, bfloat16, float16 or float32. [default: auto]",
        scope="learner",
    )
    micro_batch: int = _speed(
        0,
        "Sequences in one forward pass; gradients are accumulated over the batch. [default: what fits]",
        scope="learner",
        within=(0, 1 << 16),
    )
    activation_checkpointing: bool = _speed(
        False, "Save memory by recomputing activations in the backward pass. [default: if needed]", scope="learner"
    )
    quantize_base: bool = _speed(False, "Keep a LoRA run's base model in 4 bits. [default: if needed]", scope="learner")
    compile: bool = _speed(
        False, "Compile the model, which delays the first step. [default: on a GPU, if it helps]", scope="learner"
    )
    resource_check: bool = _speed(
        True,
        "Refuse to start if the run needs more memory or disk than is available. [default: check]",
        commands=("start",),
        scope="both",
    )

    data_dir: Path | None = _data(
        None,
        "File or folder with this machine's own data, or a copy of the run's. [default: the run's]",
        commands=("start",),
        scope="both",
    )
    follow_links: bool = _data(
        False,
        "Also lend what the links in --data-dir lead to, as a Hugging Face cache needs. [default: refuse links out]",
        scope="both",
    )
    data_cache: int = _data(
        2_000_000_000, "Disk for tokenised data, or 0. [default: 2GB]", scope="learner", unit="size", metavar="SIZE"
    )
    allow_private_urls: bool = _data(
        False,
        "Let the run read its corpus from a private or local address, or with your S3 and hub credentials.",
        scope="both",
        flag="--allow-private-urls",
    )

    host: str = _network(
        "127.0.0.1",
        "Address to listen on; 0.0.0.0 for all, none for no port. [default: 127.0.0.1; with --relay, all]",
        commands=("start", "doctor"),
        stored=True,
    )
    port: int = _network(
        31340,
        "TCP port to listen on for HTTP; 0 takes a free one. [default: 31340]",
        commands=("start", "doctor"),
        stored=True,
        within=(0, 65535),
    )
    announce: str = _network(
        "",
        "HOST or HOST:PORT at which others reach this machine (set --host too), or a proxy's https://HOST.",
        commands=("start", "doctor"),
        stored=True,
    )
    relay: str = _network(
        "",
        "Accept connections through this relay, without an open port. `geo-diloco relay` prints it. Repeatable.",
        commands=("start", "doctor"),
        stored=True,
        repeats=True,
        metavar="ADDRESS",
    )
    dht_host: str = _network(
        "127.0.0.1",
        "Address to listen on for peer discovery (DHT), or none to do without. [default: same as --host]",
        commands=("start",),
        stored=True,
    )
    dht_port: int = _network(
        0,
        "TCP port to listen on for the DHT. [default: 0, a free one]",
        commands=("start",),
        stored=True,
        within=(0, 65535),
    )
    dht_announce: str = _network(
        "",
        "Outside port that is mapped to --dht-port, as in a rented container. [default: the same port]",
        commands=("start",),
        stored=True,
        metavar="[HOST:]PORT",
    )
    port_mapping: bool = _network(
        True,
        "Ask the router to forward the DHT port (UPnP, NAT-PMP) when listening beyond loopback. [default: on]",
        commands=("start",),
        scope="both",
        stored=True,
    )
    bootstraps: tuple[str, ...] = _network(
        (),
        "Address printed by `geo-diloco bootstrap`. Repeatable.",
        commands=("start", "doctor"),
        scope="both",
        stored=True,
        flag="--bootstrap",
        metavar="ADDRESS",
    )
    contacts: tuple[str, ...] = _network(
        (),
        "Syncer or standby to contact if no bootstrap answers. Repeatable.",
        commands=("doctor",),
        scope="both",
        flag="--contact",
        metavar="HOST:PORT",
    )

    max_up: int = _bandwidth(
        0,
        "Upload limit, such as 10mbit or 1.2MB/s. [default: no limit]",
        commands=("start", "doctor"),
        scope="both",
        stored=True,
        unit="rate",
    )
    max_down: int = _bandwidth(
        0, "Download limit. [default: no limit]", commands=("start", "doctor"), scope="both", stored=True, unit="rate"
    )
    quota: int = _bandwidth(
        0,
        "Daily traffic, such as 50GB/day. A learner then waits, and a server stops mirroring. [default: no limit]",
        commands=("start",),
        stored=True,
        unit="amount",
    )
    mirror: bool = _bandwidth(
        True,
        "Serve updates and snapshots to others and share the merge, if they can reach this machine. [default: mirror]",
        commands=("start",),
        stored=True,
    )
    congestion: Literal["auto", "bbr", "cubic", "system"] = _bandwidth(
        "auto",
        "TCP congestion control: auto, bbr, cubic or system. [default: auto: BBR if the kernel has it]",
        commands=("start",),
        scope="both",
        stored=True,
    )
    publish: str = _bandwidth(
        "",
        "While syncer, put the downloads and a public page in this bucket (s3://BUCKET/PATH) or web server's folder.",
        commands=("start",),
        stored=True,
        metavar="URL",
    )
    public_url: str = _bandwidth(
        "",
        "Where anybody can read the files of --publish, such as https://HOST/PATH. [default: the invite's]",
        commands=("start",),
        stored=True,
        metavar="URL",
    )

    metrics: str = _monitoring(
        "",
        "Serve Prometheus metrics here, such as 31350; on loopback unless HOST is given. [default: none]",
        commands=("start",),
        scope="learner",  # its standby takes the next port
        stored=True,
        metavar="[HOST:]PORT",
    )

    backup: str = _backups(
        "",
        "While syncer, back up the run to a folder or fsspec URL, such as s3://BUCKET/PATH.",
        commands=("start",),
        stored=True,
        metavar="URL",
    )
    backup_every: float = _backups(
        600.0, "Time between backups. [default: 10m]", commands=("start",), stored=True, unit="duration"
    )

    elector: bool = _advanced(
        True, "Let this peer store the run's history and vote in syncer elections. [default: elector]"
    )
    save_every_s: float = _advanced(
        10.0,
        "Seconds between checkpoints; longer if saving is slow. [default: 10]",
        scope="learner",
        within=(0.5, 86400),
    )
    keep_contributions: bool = _advanced(
        False,
        "As syncer, keep learners' contributions so that `replay` can verify merges. With int4, each takes "
        "about half a byte of disk per parameter.",
        commands=("start",),
        stored=True,
    )
    keep_history: bool = _advanced(
        False,
        "Keep the whole chain and every tape. Disk use then grows with the run. [default: off]",
        commands=("start",),
        scope="both",
        stored=True,
    )
    pace_ms: int = _advanced(
        0,
        "Minimum step time in milliseconds, to imitate a slow machine. [default: 0]",
        scope="learner",
        within=(0, 3_600_000),
        flag="--pace",
        metavar="MS",
        hidden=True,
    )
    log_level: Literal["debug", "info", "warning", "error"] = _advanced(
        "info", "Verbosity: debug, info, warning or error. [default: info]", commands=("start",), scope="both"
    )


SETTING_TYPES = get_type_hints(MachineSettings)
SETTINGS: dict[str, Setting] = {name: getattr(MachineSettings, name) for name in SETTING_TYPES}


def flag_of(name: str) -> str:
    """Return the flag that sets `name`."""
    return SETTINGS[name].flag or f"--{name.replace('_', '-')}"
