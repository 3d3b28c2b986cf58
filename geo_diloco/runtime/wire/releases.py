"""Decide whether a peer's release can take part in a run, and say who must upgrade if it cannot."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from geo_diloco.manifest import APP_FORMS, WIRE_VERSION, RunManifest, RunRules
from geo_diloco.protocol.amendments import AMENDABLE, Amended, amended_at
from geo_diloco.protocol.amendments import FIRST_VERSION as FIRST_VERSION
from geo_diloco.version import __version__

_VERSION = r"[0-9]{1,4}\.[0-9]{1,4}\.[0-9]{1,4}"
_USER_AGENT = re.compile(rf"geo-diloco/({_VERSION})\S{{0,32}} wire/([0-9]{{1,4}})")
RELAY_SINCE = "0.6.0"
"""The first release that can dial a peer behind a relay."""


@dataclass(frozen=True)
class RunFeature:
    """Something that a run may use and that releases before `since` do not understand."""

    name: str
    since: str
    is_used: Callable[[RunManifest, RunRules], object]
    """Returns whether a run uses the feature. It receives the current rules, as an amendment can enable a feature."""


FEATURES = (
    RunFeature("synchronised buffers", "0.2.0", lambda manifest, rules: rules.sync.buffers),
    RunFeature("BOS tokens", "0.3.0", lambda manifest, rules: manifest.data.bos),
    RunFeature("mixtures", "0.3.0", lambda manifest, rules: manifest.data.mix),
    RunFeature("chat data", "0.3.0", lambda manifest, rules: manifest.data.chat),
    RunFeature("frozen modules", "0.3.0", lambda manifest, rules: manifest.model.frozen is not None),
    RunFeature("learners' own data", "0.3.0", lambda manifest, rules: manifest.data.own),
    RunFeature("evaluation prompts", "0.3.0", lambda manifest, rules: manifest.evaluation.prompts),
    RunFeature("adaptive settings", "0.6.0", lambda manifest, rules: manifest.adaptive),
    RunFeature("chat data", "0.6.0", lambda manifest, rules: manifest.data.chat and manifest.data.chat.revision),
    RunFeature("added tokens", "0.6.0", lambda manifest, rules: manifest.model.stored_vocab_size),
    RunFeature(
        "its initial adapter",
        "0.6.0",
        lambda manifest, rules: (lora := manifest.model.lora) and (lora.adapter or lora.token_ids),
    ),
    RunFeature(
        "row filters",
        "0.6.0",
        lambda manifest, rules: any(each.keep_rows or each.ignored_fields for each in manifest.data.parts()),
    ),
    RunFeature("a script's objective", "0.6.0", lambda manifest, rules: manifest.script),
    RunFeature("described rows", "0.12.0", lambda manifest, rules: any(each.rows for each in manifest.data.parts())),
    RunFeature("a base in MXFP4", "0.12.0", lambda manifest, rules: manifest.model.stored_format),
    RunFeature(
        "an app's chat log",
        "0.13.0",
        lambda manifest, rules: any(
            each.messages_form in APP_FORMS for part in manifest.data.parts() for each in part.rows
        ),
    ),
    RunFeature("a later stage", "0.14.0", lambda manifest, rules: manifest.model.continues_pretraining),
    RunFeature(
        "kept snapshots", "0.14.0", lambda manifest, rules: rules.evaluation.keep_every or rules.evaluation.keep_at
    ),
    RunFeature("a weight of 0", "0.14.0", lambda manifest, rules: 0 in manifest.data.weights()),
    RunFeature("a waiting list", "0.15.0", lambda manifest, rules: rules.sync.places),
    RunFeature("its end token", "0.15.0", lambda manifest, rules: manifest.data.end_token is not None),
    RunFeature("masked documents", "0.15.0", lambda manifest, rules: manifest.data.mask_documents),
    RunFeature("z-loss", "0.15.0", lambda manifest, rules: manifest.inner.z_loss),
    RunFeature("undecayed embeddings", "0.15.0", lambda manifest, rules: not manifest.inner.decay_embeddings),
)
"""The features, oldest first. Add a row for each setting, entry or message that earlier releases would reject."""
MADE_PRIVATE = RunFeature("its access policy", "0.15.0", lambda manifest, rules: True)
"""Earlier releases can't read the policy of an open run that was made private."""


def newest_feature(manifest: RunManifest, rules: RunRules, amended: Iterable[Amended] = ()) -> RunFeature | None:
    """Return the newest feature that the run uses, which determines the oldest release that can take part."""
    return _newest_used(manifest, rules, amended_at(tuple(amended)))


def oldest_release(manifest: RunManifest, rules: RunRules, amended_names: Iterable[str]) -> str:
    """Return the oldest version that can take part in a run in which these settings are amended."""
    feature = _newest_used(manifest, rules, amended_names)
    return FIRST_VERSION if feature is None else feature.since


def _newest_used(manifest: RunManifest, rules: RunRules, amended_names: Iterable[str]) -> RunFeature | None:
    versions = {AMENDABLE[name].since for name in amended_names if name in AMENDABLE} - {FIRST_VERSION}
    used = [RunFeature("its amendments", since, lambda manifest, rules: True) for since in versions]
    used += [each for each in reversed(FEATURES) if each.is_used(manifest, rules)]
    return max(used, key=lambda each: _numbers(each.since), default=None)


@dataclass(frozen=True)
class PeerRelease:
    """The software version and wire version that a peer claims to run."""

    version: str
    wire: int

    @classmethod
    def from_user_agent(cls, text: str) -> PeerRelease | None:
        match = _USER_AGENT.fullmatch(text)
        return cls(match[1], int(match[2])) if match else None

    @classmethod
    def from_greeting(cls, version: object, wire: int) -> PeerRelease:
        match = re.match(_VERSION, version) if isinstance(version, str) else None
        return cls(match[0] if match else FIRST_VERSION, wire)

    @property
    def user_agent(self) -> str:
        return f"geo-diloco/{self.version} wire/{self.wire}"

    def is_before(self, version: str) -> bool:
        return is_before(self.version, version)

    @property
    def knows_collectors(self) -> bool:
        """Whether the release accepts the messages of collectors. Older ones share a run without using any."""
        return not self.is_before("0.5.0")

    @property
    def knows_limits(self) -> bool:
        """Whether the release accepts `TrainingLimit`, `Backlog` and `LearnerLoss`. Older learners train to the end."""
        return not self.is_before("0.6.0")

    @property
    def takes_dense_closing(self) -> bool:
        """Whether the release accepts a dense last contribution in a run whose codecs are all sparse."""
        return not self.is_before("0.12.0")

    @property
    def knows_volunteers(self) -> bool:
        """Whether the release accepts a `Hello` that says whether its sender is a volunteer."""
        return not self.is_before("0.15.0")

    @property
    def knows_pauses(self) -> bool:
        """Whether the release accepts `paused_ms` in the report of a measurement or an audit."""
        return not self.is_before("0.14.0")

    @property
    def knows_site_details(self) -> bool:
        """Whether the release accepts peers' names, and a `Progress` with a learning rate and a gradient norm."""
        return not self.is_before("0.14.0")

    @property
    def knows_accelerators(self) -> bool:
        """Whether the release accepts a `Progress` that says that the learner has an accelerator."""
        return not self.is_before("0.13.0")

    @property
    def knows_ended_scripts(self) -> bool:
        """Whether the release accepts a `Goodbye` that says that the script has ended."""
        return not self.is_before("0.12.0")

    def __str__(self) -> str:
        return f"geo-diloco {self.version} (wire {self.wire})"


THIS_RELEASE = PeerRelease(__version__, WIRE_VERSION)
RELEASE_WITHOUT_TLS = PeerRelease(FIRST_VERSION, 5)


def incompatibility(peer: PeerRelease, server: PeerRelease, feature: RunFeature | None = None) -> str:
    """Return why a joining peer cannot work with a server, or "". The text fits a WebSocket close frame."""
    if peer.wire > server.wire:
        return f"the run's server has {server}, the joining peer {peer}: the owner must upgrade"
    if peer.wire < server.wire:
        return f"the joining peer must upgrade: it has {peer}, the run's server {server}"
    if feature is not None and peer.is_before(feature.since):
        needed = f"the run needs {feature.since} or newer for {feature.name}"
        return f"the joining peer must upgrade: it has geo-diloco {peer.version}, and {needed}"
    return ""


def is_before(version: str, other: str) -> bool:
    return _numbers(version) < _numbers(other)


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall("[0-9]{1,9}", version)[:3]))
