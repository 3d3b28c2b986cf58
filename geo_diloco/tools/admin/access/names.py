"""Hide a person's name from everything that strangers can read, or show it again. The tokens count either way."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from geo_diloco.common.peer_names import CHOICES_MAX, name_in
from geo_diloco.errors import ConfigError, DirectoryError
from geo_diloco.node.folder.credit import CreditBook, folder_credit
from geo_diloco.node.folder.finished import folder_ledger
from geo_diloco.node.folder.person import public_group_of
from geo_diloco.node.search import all_answers, try_peer
from geo_diloco.runtime.net.client import exchange_people, fetch_people
from geo_diloco.runtime.wire.credit import HIDDEN_MAX, ID_CHARACTERS, HiddenNames, PeopleExchange, clean_name
from geo_diloco.tools.admin.access.folder import owner_folder
from geo_diloco.tools.admin.access.publisher import PolicyPublisher, publishing

ANSWER_S = 60.0
_ID = re.compile(rf"[0-9a-f]{{{ID_CHARACTERS}}}")


def set_hidden(run_dir: Path, who: str, *, is_hidden: bool, contacts: Sequence[str] = ()) -> dict[str, Any]:
    """Hide or show the name of the person with this id or name. It works on a stopped or finished run too."""

    async def change() -> dict[str, Any]:
        book = folder_credit(owner.folder, owner.manifest, ledger)
        is_finished = ledger.finished is not None
        async with publishing(owner, waits=not is_finished) as publisher:
            await _exchange(publisher, book)
            is_groups_id = bool(public_group_of(run_dir) and _ID.fullmatch(who))  # perhaps of an earlier run
            person = who if is_groups_id else await _resolve(publisher, book, who, is_hidden=is_hidden)
            ids = book.hidden.ids | {person} if is_hidden else book.hidden.ids - {person}
            if len(ids) > HIDDEN_MAX:
                raise ConfigError(f"{HIDDEN_MAX:,} names are hidden, which is the limit", remedy="show one again first")
            serial = max(book.hidden.serial + 1, int(time.time()))  # a folder from a backup may not know the last one
            book.hidden.offer(HiddenNames(serial=serial, ids=sorted(ids)).signed(owner.run.identity, run=owner.run.run))
            book.hidden.sync()
            is_sent = await _exchange(publisher, book)
            if not (is_sent or is_finished or publisher.is_stopped):
                raise DirectoryError(
                    "the change is saved, but no server of the run has confirmed it",
                    remedy="start the founder, or repeat the command with --contact HOST:PORT",
                )
        return {"person": person, "hidden_names": sorted(ids), "notes": []}

    with owner_folder(run_dir, contacts) as owner:
        ledger = folder_ledger(owner.run.run, owner.folder)
        return asyncio.run(change())


async def _exchange(publisher: PolicyPublisher, book: CreditBook) -> bool:
    """Give every server the folder's list and take any newer one. Return whether a server has answered."""
    request = PeopleExchange(hidden_serial=book.hidden.serial, hidden=book.hidden.signed)
    urls = [each.url for each in publisher.servers]
    answers = await all_answers(urls, lambda url: try_peer(exchange_people(publisher.session, url, request), ANSWER_S))
    for answer in answers.values():
        book.hidden.offer(answer.hidden)
    return bool(answers)


async def _resolve(publisher: PolicyPublisher, book: CreditBook, who: str, *, is_hidden: bool) -> str:
    """Return the id of the one person that `who` means. An id comes first, since anybody can take one as a name."""
    if who in book.hidden.ids:
        return who
    people = book.people()
    for url in (each.url for each in publisher.servers):
        listed = await try_peer(fetch_people(publisher.session, url), ANSWER_S)
        people += listed.people if listed else []
    learners = [learner for each in publisher.servers for learner in each.status.learners if learner.person]
    names = {(each.id, each.name) for each in people}
    names |= {(each.person, name) for each in learners for name in (each.public_name, name_in(each.host))}
    if any(person == who for person, _ in names):
        return who
    statuses = [each.status for each in publisher.servers]
    owners = {each.person for one in statuses for each in one.learners if one.peer_names.id_of(each.peer) == who}
    if len(owners - {""}) == 1:
        return max(owners)
    wanted = clean_name(who)
    named = {person for person, name in names if name == wanted} | book.ids_named(wanted) if wanted else set()
    found = {person for person in named if (person in book.hidden.ids) != is_hidden} or named
    if len(found) == 1:
        return found.pop()
    if not found:
        where = "`geo-diloco status`" if is_hidden else "`geo-diloco access RUN_DIR`"
        raise ConfigError(
            f"nobody in this run has the name or id {who[:64]!r}", remedy=f"give an id that {where} shows"
        )
    tokens = {each.id: each.tokens for each in people}
    choices = [f"{person} ({tokens.get(person, 0):,} tokens)" for person in sorted(found)[:CHOICES_MAX]]
    raise ConfigError(f"{len(found)} people have the name {wanted!r}", remedy=f"give one id: {', '.join(choices)}")
