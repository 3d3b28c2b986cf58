"""The settings of one machine. They cannot override the run's manifest.

Flags override `GEO_DILOCO_*` environment variables, which override a file. Errors name a setting as the user wrote it.
"""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from platformdirs import user_state_path
from pydantic import BeforeValidator, ConfigDict, Field, ValidationError, ValidationInfo, create_model, field_validator

from geo_diloco import system
from geo_diloco.common.machine_settings import NO_HOST, SETTING_TYPES, SETTINGS, MachineSettings, Unit, flag_of
from geo_diloco.common.public_url import PUBLIC_URL_FORM, is_public_url
from geo_diloco.common.relay_address import RELAY_FORM, RELAYS_MAX, parse_relays, relays_text
from geo_diloco.config.hours import HOURS_FORM, Hours
from geo_diloco.config.listen import LISTEN_FORM, split_listen
from geo_diloco.config.quantities import AMOUNT_FORM, RATE_FORM, bytes_per_day, bytes_per_s, num_bytes, num_seconds
from geo_diloco.config.validation import read_toml, sentence
from geo_diloco.errors import ConfigError
from geo_diloco.manifest import RunId
from geo_diloco.system.local_socket import socket_name

ENVIRONMENT_PREFIX = "GEO_DILOCO_"
CONFIG_FILE_VARIABLE = "GEO_DILOCO_CONFIG"
"""The environment variable that names a TOML file of settings, as `--config` does."""
PERSON_KEY_VARIABLE = "GEO_DILOCO_PERSON_KEY"
"""The environment variable that takes the place of the file `person.key`."""
_NOT_SETTINGS = (
    CONFIG_FILE_VARIABLE,
    PERSON_KEY_VARIABLE,
    "GEO_DILOCO_INVITE",
    "GEO_DILOCO_HIDE_INVITE",
    "GEO_DILOCO_BOOTSTRAP_JOIN",
)

_BOOTSTRAP = re.compile(r"/(ip4|ip6|dns|dns4|dns6)/[^/\s]+/tcp/[0-9]{1,5}/p2p/[1-9A-HJ-NP-Za-km-z]{40,70}")
BOOTSTRAPS_MAX = 15
"""The most bootstraps that a user may give. An invite holds 16 addresses, of which one is the founder's."""
_CONTACT = re.compile(r"(?:[A-Za-z0-9._-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\]):([0-9]{1,5})")
_ROUTE = re.compile(r"/[0-9a-f]{32}$")
"""Ends the address of a peer behind a relay."""
CONTACTS_MAX = 16
CONTACT_FORM = "HOST:PORT of a peer's HTTP server, such as 192.0.2.7:31340"
NO_LIMIT = "none"
LIMIT_MIN = 100_000
"""The smallest accepted memory or disk limit, in bytes. A smaller number probably means that the unit was omitted."""


def _read_rate(value: object) -> object:
    return 0 if value == NO_LIMIT else bytes_per_s(value) if isinstance(value, str) else value


def _read_amount(value: object) -> object:
    return 0 if value == NO_LIMIT else bytes_per_day(value) if isinstance(value, str) else value


def _read_size(value: object) -> object:
    return num_bytes(value) if isinstance(value, str) and not value.isdigit() else value


def _read_limit(value: object) -> object:
    size = 0 if value == NO_LIMIT else _read_size(value)
    if isinstance(size, str | int | float) and 0 < (int(size) if isinstance(size, str) else size) < LIMIT_MIN:
        raise ValueError("the unit is missing")
    return size


def _read_duration(value: object) -> object:
    if isinstance(value, bool):
        raise ValueError("not a duration")
    return 0 if value == NO_LIMIT else num_seconds(value) if isinstance(value, str) else value


_UNITS: dict[Unit, tuple[BeforeValidator, Any]] = {
    "limit": (BeforeValidator(_read_limit), Field(ge=0, le=1 << 62, description="a size such as 8GB, or 0")),
    "size": (BeforeValidator(_read_size), Field(ge=0, description="a size such as 500MB or 2GB, or 0")),
    "rate": (BeforeValidator(_read_rate), Field(ge=0, description=f"{RATE_FORM}, or {NO_LIMIT}")),
    "amount": (BeforeValidator(_read_amount), Field(ge=0, description=f"{AMOUNT_FORM}, or {NO_LIMIT}")),
    "duration": (
        BeforeValidator(_read_duration),
        Field(ge=0, le=86400, description="a time such as 30s or 2m, up to 24h"),
    ),
}
_LISTEN_ADDRESS = Field(pattern=r"^[^\s/]+$", description="an address of this machine to listen on")
_SYNTAX: dict[str, Any] = {
    "host": _LISTEN_ADDRESS,
    "dht_host": _LISTEN_ADDRESS,
    "announce": Field(
        pattern=r"^$|^(https://)?([^\s:/\[\]]+|\[[0-9A-Fa-f:]+\])(:[0-9]{1,5})?$",
        description="HOST or HOST:PORT, as others reach this machine, or https://HOST[:PORT] of a reverse proxy",
    ),
    "name": Field(pattern=r"^[^\p{C}]{0,64}$", description="up to 64 printable characters"),
    "relay": Field(repr=False, description=f"{RELAY_FORM}, or {NO_LIMIT}"),
    "dht_announce": Field(description=f"PORT or HOST:PORT, as others reach the DHT port, or {NO_LIMIT}"),
    "bootstraps": Field(
        description=f"up to {BOOTSTRAPS_MAX} multiaddresses such as /ip4/192.0.2.1/tcp/31330/p2p/Qm..., "
        "or URLs such as http://192.0.2.1:31331"
    ),
    "contacts": Field(description=f"up to {CONTACTS_MAX} of the form {CONTACT_FORM}"),
    "device": Field(
        pattern=r"^(auto|cpu|mps|(cuda|xpu)(:\d{1,3})?)$",
        description='"auto", "cpu", "cuda", "cuda:N", "xpu", "xpu:N" or "mps"',
    ),
    "backup": Field(description="a folder or an fsspec URL such as s3://BUCKET/PATH, or none"),
    "publish": Field(description="a folder or an fsspec URL such as s3://BUCKET/PATH, or none"),
    "public_url": Field(description=f"{PUBLIC_URL_FORM}, or {NO_LIMIT}"),
    "hours": Field(max_length=1000, description=HOURS_FORM),
    "metrics": Field(description=f"{LISTEN_FORM}, or {NO_LIMIT}"),
}
"""The texts that have a syntax of their own, and how errors describe it. `PeerConfig`'s validators check the rest."""


def _checked_type(name: str) -> Any:
    setting = SETTINGS[name]
    kind = SETTING_TYPES[name]
    if setting.unit is not None:
        return Annotated[kind, *_UNITS[setting.unit]]
    if setting.within is not None:
        low, high = setting.within
        return Annotated[kind, Field(ge=low, le=high)]
    return Annotated[kind, _SYNTAX[name]] if name in _SYNTAX else kind


if TYPE_CHECKING:
    _Fields = MachineSettings
else:
    _Fields = create_model("_Fields", **{name: (_checked_type(name), each.default) for name, each in SETTINGS.items()})


class PeerConfig(_Fields):
    """The settings of one machine. Unlike the `RunManifest`, they may differ between the peers of a run.

    `join` and `found` also take the fields as keyword arguments, and then raise `ConfigError` for an invalid value
    instead of pydantic's `ValidationError`. Instances are immutable. Sizes, rates and durations may be given with
    units.

    Example:
        ```python
        config = geo_diloco.PeerConfig(device="cuda:1", max_disk="20GB", max_up="10mbit")
        with geo_diloco.join(invite, config) as peer:
            ...
        ```
    """

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)

    @property
    def can_serve(self) -> bool:
        """Whether a peer that joins with these settings accepts connections, and so can be a standby."""
        return bool(self.announce or self.relay)

    @field_validator("relay", mode="before")
    @classmethod
    def _check_relay(cls, value: object, info: ValidationInfo) -> str:
        text = ",".join(map(str, value)) if isinstance(value, list | tuple) else str(value)
        if text in ("", NO_LIMIT):
            return ""
        if info.data.get("announce"):
            raise ConfigError("--relay and --announce both say how others reach this machine; give only one")
        try:
            relays = parse_relays(text)
        except ValueError as exc:  # it would be reported with the value, which holds a secret
            raise ConfigError(f"--relay: not a relay's address; {exc}, or {NO_LIMIT}") from exc
        if len(relays) > RELAYS_MAX:
            raise ConfigError(f"--relay: {len(relays)} relays do not fit an invite; give at most {RELAYS_MAX}")
        if len({each.endpoint for each in relays}) < len(relays):
            raise ConfigError("--relay: one relay is given with two secrets; give only the address that it prints now")
        return relays_text(relays)

    @field_validator("dht_announce", mode="before")
    @classmethod
    def _check_dht_announce(cls, value: object) -> str:
        if value in ("", NO_LIMIT):
            return ""
        if not split_listen(str(value))[1]:
            raise ValueError("the port must be from 1 to 65535")
        return str(value)

    @field_validator("run_dir", "data_dir", mode="after")
    @classmethod
    def _expand_home(cls, path: Path | None) -> Path | None:
        if path is None:
            return None
        expanded = Path(os.path.expanduser(path))
        if str(expanded).startswith("~"):
            raise ValueError("the home folder that ~ refers to is unknown")
        return expanded

    @field_validator("backup", "publish", mode="before")
    @classmethod
    def _normalize_location(cls, value: object, info: ValidationInfo) -> object:
        """Make a local path absolute, and reject a URL that may contain a secret.

        Both are needed because the location is logged, and saved for use after a restart.
        """
        if not isinstance(value, str | Path):
            return value
        url = str(value).strip()
        if url in ("", NO_LIMIT):
            return ""
        if url.startswith("file://") or not re.match(r"[\w+-]+:[:/]", url):
            return os.path.abspath(os.path.expanduser(url.removeprefix("file://")))
        if re.search(r"://[^/@]*:[^@]*@|[?&](?!(endpoint_override|region|scheme)=)[^=]*=", url):
            raise ConfigError(  # a ValueError would be reported with the value
                f"{info.field_name}: the URL may hold no password, and no options but endpoint_override, region and "
                "scheme; put credentials in the environment or in fsspec's configuration"
            )
        if "://" not in url:
            raise ValueError("the URL lacks :// after its scheme")
        return url

    @field_validator("public_url", mode="after")
    @classmethod
    def _check_public_url(cls, url: str) -> str:
        url = "" if url == NO_LIMIT else url.strip().removesuffix("/index.html").rstrip("/")
        if url and not is_public_url(url):  # a ValueError would be reported with the value, and so with any password
            raise ConfigError(f"--public-url: expected {PUBLIC_URL_FORM}")
        return url

    @field_validator("backup_every", mode="after")
    @classmethod
    def _check_backup_interval(cls, seconds: float) -> float:
        if not seconds:
            raise ValueError("the interval must be above 0")
        return seconds

    @field_validator("metrics", mode="before")
    @classmethod
    def _check_metrics_address(cls, value: object) -> str:
        if value in ("", NO_LIMIT):
            return ""
        split_listen(str(value))
        return str(value)

    @field_validator("hours", mode="after")
    @classmethod
    def _check_hours(cls, hours: str) -> str:
        if hours:
            Hours.parse(hours)
        return hours

    @field_validator("announce", mode="after")
    @classmethod
    def _check_announce_port(cls, announce: str) -> str:
        port = re.search(r":([0-9]{1,5})$", announce)
        if port is not None and not 0 < int(port[1]) < 65536:
            raise ValueError("the port must be from 1 to 65535")
        return announce

    @field_validator("bootstraps", "contacts", mode="before")
    @classmethod
    def _split_commas(cls, value: object) -> object:
        return tuple(part.strip() for part in value.split(",") if part.strip()) if isinstance(value, str) else value

    @field_validator("bootstraps", mode="after")
    @classmethod
    def _check_bootstraps(cls, addresses: tuple[str, ...]) -> tuple[str, ...]:
        if len(addresses) > BOOTSTRAPS_MAX or not all(map(_is_bootstrap, addresses)):
            raise ValueError("there are too many bootstrap addresses, or one is invalid")
        return tuple(address.removesuffix("/") for address in addresses)

    @field_validator("contacts", mode="after")
    @classmethod
    def _check_contacts(cls, contacts: tuple[str, ...]) -> tuple[str, ...]:
        if len(contacts) > CONTACTS_MAX or not all(map(_is_contact, contacts)):
            raise ValueError("there are too many peer addresses, or one is invalid")
        return contacts


_FLAG_NAMES = {name: flag_of(name) for name in SETTINGS}


def load_peer_config(
    flags: Mapping[str, Any],
    *,
    environment: Mapping[str, str],
    file: Path | None = None,
    flag_names: Mapping[str, str] = _FLAG_NAMES,
) -> PeerConfig:
    """Merge the flags, the environment and a file into this process's settings. Raises ConfigError.

    `flags` is keyed by field name, with None for a flag that was not given. `flag_names` lists the flags whose spelling
    differs from their field, for error messages.
    """
    if file is None and environment.get(CONFIG_FILE_VARIABLE):
        file = Path(environment[CONFIG_FILE_VARIABLE])
    # pydantic-settings would ignore a misspelt variable, and its errors do not say where a value came from.
    values: dict[str, Any] = {}
    origins: dict[str, str] = {}
    if file is not None:
        values = read_toml(file, ConfigError)
        origins = {key: f"{file}: {key}" for key in values}
    for variable, text in sorted(environment.items()):
        if variable.startswith(ENVIRONMENT_PREFIX) and variable not in _NOT_SETTINGS and text:
            key = variable.removeprefix(ENVIRONMENT_PREFIX).lower()
            values[key], origins[key] = text, variable
    for key, value in flags.items():
        if value is not None:
            values[key], origins[key] = value, flag_names.get(key, f"--{key.replace('_', '-')}")
    if "host" in values:
        values.setdefault("dht_host", values["host"])
    try:
        return PeerConfig.model_validate(values)
    except ValidationError as exc:
        raise ConfigError(sentence(exc, PeerConfig, origins=origins)) from exc


def peer_config_from(settings: Mapping[str, Any]) -> PeerConfig:
    """Validate a script's keyword settings, ignoring the environment. Raises ConfigError."""
    given = {key: value for key, value in settings.items() if value is not None}
    return load_peer_config(given, environment={}, flag_names={key: key for key in given})


def checked_contacts(contacts: Sequence[str] | None) -> tuple[str, ...]:
    """Validate the values of `--contact`. Raises ConfigError."""
    return load_peer_config({"contacts": tuple(contacts or ())}, environment={}).contacts


def _is_bootstrap(address: str) -> bool:
    scheme, _, rest = address.removesuffix("/").partition("://")
    return _is_contact(f"https://{rest}") if scheme in ("http", "https") else bool(_BOOTSTRAP.fullmatch(address))


def _is_contact(address: str) -> bool:
    if not address.startswith("https://"):
        address = _ROUTE.sub("", address)
    bare = address.removeprefix("https://")
    form = _CONTACT.fullmatch(bare) or (_CONTACT.fullmatch(f"{bare}:443") if bare != address else None)
    return form is not None and 0 < int(form[1]) < 65536


def split_announce(announce: str) -> tuple[str, int]:
    """Split HOST or HOST:PORT into the host, without brackets, and the port, which is 0 if absent."""
    announce = announce.removeprefix("https://")
    host, colon, port = announce.rpartition(":")
    if not colon or (announce.startswith("[") and announce.endswith("]")):
        return announce.strip("[]"), 0
    return host.strip("[]"), int(port)


def state_root() -> Path:
    """Return the folder for this user's runs, demos and bootstrap identity.

    Raises ConfigError if the user has no home folder.
    """
    chosen = Path(os.environ.get("XDG_STATE_HOME", ""))
    if chosen.is_absolute():  # on every system
        return chosen / "geo_diloco"
    root = user_state_path("geo_diloco", appauthor=False)
    if root.parts[0].startswith("~"):  # this would create a folder named "~" in the current folder
        raise ConfigError(
            "HOME is not set and this user has no home folder; set HOME or XDG_STATE_HOME, or give folders as flags"
        )
    return root


def make_own_folder(folder: Path) -> None:
    """Create a folder for this user alone. If it is in the state folder, close that too. Raises OSError."""
    with suppress(ConfigError):
        if folder.absolute().is_relative_to(root := state_root()):
            system.make_private_folder(root)
    system.make_private_folder(folder)


def other_disk_remedy(folder: Path) -> str:
    """Say how a run's files get onto another disk. `finetune` has no --run-dir, and always uses the default folder."""
    with suppress(ConfigError):
        if folder.absolute().is_relative_to(root := state_root()):
            return f"move {root} into a folder on another disk and set XDG_STATE_HOME to that folder"
    return "give another --run-dir"


def default_root(run: RunId) -> Path:
    """Return a run's default folder on this machine. Raises ConfigError if the user has no home folder."""
    return state_root() / "runs" / run


def is_loopback(address: str) -> bool:
    """Return whether a host, address, URL or multiaddress leads only to this machine. Names are not resolved."""
    parts = address.split("/")
    has_prefix = address.startswith(("/", "http://", "https://"))
    host = parts[2] if has_prefix and len(parts) > 2 else parts[0]
    if host.count(":") == 1:
        host = host.partition(":")[0]
    elif host.startswith("["):
        host = host[1:].partition("]")[0]
    if host in ("localhost", NO_HOST) or socket_name(host):
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
