"""The results of `geo-diloco doctor`, with the stable code and default fix of each finding."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any, Literal

from geo_diloco.errors import GeoDilocoError, hide_invites
from geo_diloco.runtime.net.connector import STALLED_REMEDY

CheckState = Literal["ok", "skipped", "warning", "error"]
CHECKS = (
    *("install", "accelerator", "clock", "dns", "proxy", "bootstrap", "invite", "syncer", "inbound"),
    *("model", "memory", "disk", "link"),
)
TEXT_MAX = 500
_NEW_INVITE = "ask the run's owner for a new invite"
FIXES = {
    "install-broken": "reinstall that package, or install geo-diloco in a new virtual environment",
    "install-timeout": "try again when the machine is less busy, or pass a higher --timeout",
    "install-arithmetic": "install geo-diloco in a new virtual environment",
    "accelerator-unusable": "choose another --device, such as cpu",
    "clock-skew": "turn on time synchronization on both machines, for example with `timedatectl set-ntp true`",
    "dns-failed": "check the spelling of the name and this machine's DNS settings",
    "proxy-failed": "correct or unset the proxy variable",
    "bootstrap-down": "ask its operator to start it and open its port, or name another with --bootstrap",
    "bootstrap-mismatch": "use the address that `geo-diloco bootstrap` prints now",
    "bootstrap-dht-closed": "ask its operator to open the DHT port and check the bootstrap's log",
    "invite-revoked": "ask the run's owner for access",
    "invite-expired": _NEW_INVITE,
    "invite-invalid": _NEW_INVITE,
    "invite-role": _NEW_INVITE,
    "syncer-down": (
        "ask the owner to resume the run or to correct --host or --announce, or name a standby with --contact HOST:PORT"
    ),
    "syncer-port-closed": "ask the owner to open or forward that TCP port, and to check the port in --announce",
    "syncer-unreachable": "check this machine's connection, then ask the owner to check --announce and the firewall",
    "syncer-path-stalled": STALLED_REMEDY,
    "syncer-relay-down": "ask the relay's operator to start the bootstrap with --relay and to open its HTTP port",
    "syncer-address-wrong": "ask the owner to restart the peer with the right --announce and to send a new invite",
    "syncer-missing": "wait for the election, or run `geo-diloco status` to see what prevents it",
    "syncer-stalled": "ask the owner to follow the remedy that `geo-diloco status` gives",
    "syncer-incompatible": "install the release of geo-diloco that the run's owner uses",
    "syncer-finished": "get the model with `geo-diloco export`, adding --merge for a LoRA run",
    "inbound-needs-dht": "join without --announce and --relay",
    "inbound-listen-failed": "choose a free --port and a --host address that this machine has",
    "inbound-loopback": "pass --host 0.0.0.0",
    "inbound-port-closed": "allow that TCP port in the firewall and forward it on the router",
    "inbound-address-wrong": "pass --announce with the address and port at which others reach this machine",
    "inbound-relay-failed": "check that the bootstrap runs with --relay and that its --http-port is open",
    "model-unavailable": "install the run's model code, or join from the owner's training script",
    "memory-low": "free some memory or use a larger machine",
    "disk-low": "free some space or choose another --run-dir",
    "disk-unusable": "pass a --run-dir that you can write to",
    "link-slow": "use a faster link, or ask the owner for a higher interval_steps",
}
"""The default fix for each finding code. A code begins with the name of its check and never changes its meaning."""


@dataclass(frozen=True)
class CheckResult:
    """One line of the report. Warnings and errors are findings, and have a code and a fix."""

    check: str
    state: CheckState
    detail: str
    code: str = ""
    fix: str = ""


def passed(check: str, detail: str) -> CheckResult:
    return CheckResult(check, "ok", _printable(detail))


def skipped(check: str, reason: str) -> CheckResult:
    return CheckResult(check, "skipped", _printable(reason))


def finding(code: str, detail: str, fix: str = "", *, fatal: bool = True) -> CheckResult:
    state: CheckState = "error" if fatal else "warning"
    fix = _printable(fix or FIXES[code])
    return CheckResult(code.partition("-")[0], state, _printable(detail), code, f"{fix[0].upper()}{fix[1:]}.")


def finding_from(code: str, error: GeoDilocoError, *, fatal: bool = True) -> CheckResult:
    """Convert an error into a finding. An error without a `remedy` gets the code's default fix."""
    return finding(code, error.problem, error.remedy, fatal=fatal)


def _printable(text: str) -> str:
    """Hide invites and remove control characters, which text from another machine may contain."""
    return "".join(each if each.isprintable() else " " for each in hide_invites(text)[:TEXT_MAX])


@dataclass(frozen=True)
class Diagnosis:
    results: list[CheckResult]

    @property
    def findings(self) -> list[CheckResult]:
        """The errors, followed by the warnings."""
        return [each for state in ("error", "warning") for each in self.results if each.state == state]

    def is_ok(self, *, strict: bool = False) -> bool:
        return not any(strict or each.state == "error" for each in self.findings)

    def to_json(self, *, strict: bool = False) -> dict[str, Any]:
        return {
            "ok": self.is_ok(strict=strict),
            "findings": [asdict(each) for each in self.findings],
            "checks": [asdict(each) for each in self.results],
        }
