"""Call peers by their machines' names. A name is only a peer's own claim, so one that is ambiguous keeps the id."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping

from geo_diloco.common.observability import printable
from geo_diloco.protocol.messages import NamedPeer

SHORT_ID = 8
NAME_CHARACTERS_MAX = 64
_ID = re.compile(rf"[0-9a-f]{{{SHORT_ID}}}")
_COMMAND_OR_ID = re.compile(rf"`[^`]*`|(?<![\w/.-]){_ID.pattern}(?![\w/-])")


def name_in(host: str) -> str:
    """Return the name with which a machine's description begins, as in `north (cuda:0), paced to 5 ms a step`."""
    name = re.split(r" \(|, ", host, maxsplit=1)[0]
    return printable(name[:NAME_CHARACTERS_MAX]).replace("`", "'").strip()


def labels_of(peers: Iterable[NamedPeer]) -> dict[str, str]:
    """Return what to call each peer. A machine's learner and its standby share a name without being ambiguous."""
    named = [each for each in peers if each.name]
    uses = Counter((each.name, each.is_server) for each in named)
    labels: dict[str, str] = {}
    for peer, name, is_server in named:
        is_clear = uses[name, is_server] == 1 and not _ID.search(name)
        labels[peer] = name if is_clear else f"{name} ({peer[:SHORT_ID]})"
    return labels


def with_names(text: str, labels: Mapping[str, str], *, keeps_ids: bool = False) -> str:
    """Replace the short ids of known peers with their labels, except in commands between backticks."""

    def label_for(match: re.Match[str]) -> str:
        short_id = match[0]
        found = [label for peer, label in labels.items() if peer.startswith(short_id)]
        if len(found) != 1:
            return short_id
        label = printable(found[0][: 2 * NAME_CHARACTERS_MAX])
        suffix = f" ({short_id})"
        if keeps_ids and not label.endswith(suffix):
            label += suffix
        is_labelled = text.endswith(label, 0, match.end() + 1)
        return short_id if is_labelled else label

    return _COMMAND_OR_ID.sub(label_for, text)
