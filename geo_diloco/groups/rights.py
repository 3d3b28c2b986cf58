"""Name the invites that a group's members get to its runs, and revoke those whose member has lost that right."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from geo_diloco.errors import ConfigError, SlowError
from geo_diloco.groups.folder import MemberRecord
from geo_diloco.protocol.access import AccessRole

INVITE_PREFIXES: dict[AccessRole, str] = {"learner": "member-", "standby": "standby-"}
_KEY_CHARACTERS = 32
_INVITE_NAME = re.compile(rf"({'|'.join(INVITE_PREFIXES.values())})[0-9a-f]{{{_KEY_CHARACTERS}}}-[0-9a-f]{{8}}")


def invite_stem(role: AccessRole, member: str) -> str:
    return INVITE_PREFIXES[role] + member[:_KEY_CHARACTERS]


def rights_of(members: Mapping[str, MemberRecord]) -> set[str]:
    """Return the stems of the invites that these members may have."""
    standbys = {invite_stem("standby", key) for key, member in members.items() if member.is_trusted}
    return standbys | {invite_stem("learner", key) for key in members}


def revoke_lost_rights(run_dir: Path, members: Mapping[str, MemberRecord], *, is_served: bool) -> None:
    """Revoke the invites of those who are no longer members, or no longer trusted.

    If the run `is_served`, this waits for its syncer, and repeats earlier revocations, which may not have reached it.
    Raises DirectoryError if the revocation is saved, but no peer has confirmed it.
    """
    from geo_diloco.tools.admin.access.invites import access
    from geo_diloco.tools.admin.access.revocation import revoke_invites

    rights = rights_of(members)
    states = ("valid", "revoked") if is_served else ("valid",)
    names = [each["name"] for each in access(run_dir)["invites"] if each["state"] in states]
    lost = [each for each in names if _INVITE_NAME.fullmatch(each) and each.rpartition("-")[0] not in rights]
    if not lost:
        return
    try:
        revoke_invites(run_dir, lost, force=not is_served, waits=is_served)
    except (ConfigError, SlowError):  # the run depends on that member, and must now wait for its owner
        revoke_invites(run_dir, lost, force=True, waits=is_served)
