"""Call each machine by one id and its name, although its learners and its standby each have a key of their own.

A group's member has the id of its membership, which the owner signs into the names of its invites. Elsewhere, a standby
takes the id of the learner beside it. A name is only a peer's own claim, so one that is ambiguous keeps the id.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from itertools import islice

from geo_diloco.common.observability import printable
from geo_diloco.errors import ConfigError
from geo_diloco.manifest import PeerId
from geo_diloco.protocol.messages import NamedPeer

SHORT_ID = 8
NAME_CHARACTERS_MAX = 64
MACHINE_CHARACTERS = 32
CHOICES_MAX = 16
ID_PREFIX_MIN = 4
_ID = re.compile(rf"[0-9a-f]{{{SHORT_ID}}}")
_WHOLE_ID = re.compile(rf"(?<![\w/.-]){_ID.pattern}(?![\w/-])")
_COMMAND_OR_ID = re.compile(rf"`[^`]*`|{_WHOLE_ID.pattern}")
_MACHINE = rf"([0-9a-f]{{{MACHINE_CHARACTERS}}})"


def name_in(host: str) -> str:
    """Return the name with which a machine's description begins, as in `north (cuda:0), paced to 5 ms a step`."""
    name = re.split(r" \(|, ", host, maxsplit=1)[0]
    return printable(name[:NAME_CHARACTERS_MAX]).replace("`", "'").strip()


def machine_in(host: str) -> str:
    """Return the machine id that `on_machine` has put into a description, or ""."""
    return match[1] if (match := re.search(rf", machine {_MACHINE}\Z", host)) else ""


def machine_of_invite(name: str) -> str:
    """Return the id of the machine for which a group's owner has issued the invite of this name, or ""."""
    return match[1] if (match := re.fullmatch(rf"(?:member|standby|owner)-{_MACHINE}-{_ID.pattern}", name)) else ""


def on_machine(host: str, machine: str) -> str:
    """Reduce a description to the name and the machine id, if there is one."""
    return f"{name_in(host)}, machine {machine[:MACHINE_CHARACTERS]}" if machine else name_in(host)


@dataclass(frozen=True)
class PeerNames:
    """What to call the peers, by their full ids."""

    labels: Mapping[str, str]
    machines: Mapping[str, str]
    """The machine id of each peer that does not go by its own."""

    @classmethod
    def of(cls, peers: Collection[NamedPeer]) -> PeerNames:
        """A learner and a standby may share a name, because a stored description may lack their machine's id."""
        ids = cls({}, {each.peer: machine for each in peers if (machine := machine_in(each.name))})
        named = {peer: (name_in(host), is_server) for peer, host, is_server in peers if name_in(host)}
        uses = Counter(use for _, use in {(ids.machine_of(peer), use) for peer, use in named.items()})
        labels: dict[str, str] = {}
        for peer, (name, is_server) in named.items():
            is_clear = uses[name, is_server] == 1 and not _ID.search(name)
            labels[peer] = name if is_clear else f"{name} ({ids.id_of(peer)})"
        return cls(labels, ids.machines)

    def __or__(self, other: PeerNames) -> PeerNames:
        return PeerNames({**self.labels, **other.labels}, {**self.machines, **other.machines})

    def machine_of(self, peer: str) -> str:
        return self.machines.get(peer, peer[:MACHINE_CHARACTERS])

    def id_of(self, peer: str) -> str:
        """Return the id that is printed for a peer."""
        return printable(self.machine_of(peer)[:SHORT_ID])

    def in_text(self, text: str, *, keeps_ids: bool = False) -> str:
        """Replace the short ids of known peers with their labels, or between backticks with their machines' ids."""

        def peer_of(short_id: str) -> str:
            found = {peer for peer in (*self.labels, *self.machines) if peer.startswith(short_id)}
            return found.pop() if len(found) == 1 else short_id

        def label_for(match: re.Match[str]) -> str:
            if match[0].startswith("`"):
                return _WHOLE_ID.sub(lambda each: self.id_of(peer_of(each[0])), match[0])
            peer = peer_of(match[0])
            if peer not in self.labels:
                return self.id_of(peer)
            label = printable(self.labels[peer][: 2 * NAME_CHARACTERS_MAX])
            suffix = f" ({self.id_of(peer)})"
            if keeps_ids and not label.endswith(suffix):
                label += suffix
            is_labelled = text.endswith(label, 0, match.end() + 1)
            return match[0] if is_labelled else label

        return _COMMAND_OR_ID.sub(label_for, text)

    def has_name(self, peer: str, name: str) -> bool:
        """A name that several machines share is labelled with their ids."""
        return self.labels.get(peer) in (name, f"{name} ({self.id_of(peer)})")

    def matching(self, wanted: str, peers: Collection[str]) -> list[str]:
        """Return those of `peers` whose own or whose machine's id begins so, or else that have this label."""
        if wanted in peers:
            return [wanted]
        start = wanted[:MACHINE_CHARACTERS]
        by_id = [each for each in peers if each.startswith(wanted) or self.machine_of(each).startswith(start)]
        by_name = [each for each in peers if self.has_name(each, wanted)]
        return by_id or by_name if len(wanted) >= ID_PREFIX_MIN else by_name or by_id

    def find(self, wanted: str, peers: Collection[str]) -> list[PeerId]:
        """Return the `matching` peers. Raises ConfigError unless they are exactly one machine."""
        found = self.matching(wanted, peers) if wanted else []
        machines = set(map(self.machine_of, found))
        if len(machines) == 1:
            return list(map(PeerId, found))
        choices = dict.fromkeys(self.in_text(each[:SHORT_ID], keeps_ids=True) for each in found or peers)
        raise ConfigError(
            f"{printable(wanted[:64])!r} matches {len(machines)} machines instead of one",
            remedy=f"choose from: {', '.join(islice(choices, CHOICES_MAX)) or 'none'}",
        )
