"""Offer other commands when a plan refuses data or doubts its own guess. Each is tried before it is shown."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

import typer

from geo_diloco.cli.monitor.notices import keep_talking
from geo_diloco.cli.options import say
from geo_diloco.cli.wrapping import wrapped
from geo_diloco.common.observability import printable
from geo_diloco.errors import DataError, UserError
from geo_diloco.manifest import RunManifest
from geo_diloco.planning.data_keys import OPTION_OF_KEY
from geo_diloco.planning.request import RunRequest, option_flag

if TYPE_CHECKING:
    from geo_diloco.data.sources.advice import Alternative, DataAdvice, Doubt
    from geo_diloco.planning.plan import RunPlan

OFFERS_MAX = 3
TRIALS_MAX = 8

CommandOf = Callable[[RunRequest, bool], str]
"""Writes out the command for a request. The second argument says that it would follow one that has succeeded."""


class _Offer(NamedTuple):
    purpose: str
    request: RunRequest


def has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()


def advised(
    request: RunRequest, command_of: CommandOf, earlier: RunManifest | None = None
) -> tuple[RunRequest, RunPlan]:
    """Plan the request, or the one that the user prefers to it. Raises UserError."""

    @cache
    def note(text: str) -> None:
        say(wrapped(f"note: {_with_flags(text)}", err=True), err=True)

    if not request.needs_recipe:
        return request, _plan(request, note, None)

    from geo_diloco.data.sources.advice import DataAdvice

    while True:
        advice = DataAdvice()
        try:
            plan = _plan(request, note, advice, earlier)
        except DataError as error:
            raise _refusal(error, _offers(request, _alternatives(error, advice)), command_of) from error
        preferred = (_raise_doubt(each, request, command_of) for each in _distinct(advice.doubts))
        if (other := next(filter(None, preferred), None)) is None:
            return request, plan
        request = other


def _plan(
    request: RunRequest, note: Callable[[str], None], advice: DataAdvice | None, earlier: RunManifest | None = None
) -> RunPlan:
    from geo_diloco.planning.plan import plan_run
    from geo_diloco.tools.admin.runs import distinct_name

    with keep_talking("reading the model and the data" if request.needs_recipe else "reading the model"):
        return plan_run(request, note, advice, earlier, distinct_name)


def _alternatives(error: DataError, advice: DataAdvice) -> list[Alternative]:
    from geo_diloco.data.sources.advice import DataRefusal
    from geo_diloco.data.sources.guessing.suggestions import has_media, message_rows, suggestions
    from geo_diloco.data.sources.rows.messages import MediaError

    if isinstance(error.__cause__, MediaError):
        return []
    chats = message_rows(advice.messages, advice.names)
    if not isinstance(error, DataRefusal):
        return chats
    if error.alternatives or chats:
        return list(error.alternatives or chats)
    others = suggestions(advice.sample)
    return [each for each in others if "text" in each.options] if has_media(advice.sample.rows) else others


def _offers(request: RunRequest, alternatives: Iterable[Alternative]) -> list[_Offer]:
    """Return the commands that work. One that is refused for another reason is tried with that refusal's remedy."""
    from geo_diloco.data.sources.advice import DataAdvice, DataRefusal

    waiting = [_Offer(each.purpose, request.changed(each.options)) for each in alternatives]
    tried = [request]
    offers: list[_Offer] = []
    while waiting and len(offers) < OFFERS_MAX and len(tried) <= TRIALS_MAX:
        purpose, trial = offer = waiting.pop(0)
        if trial in tried:
            continue
        tried.append(trial)
        try:
            _plan(trial, lambda text: None, DataAdvice())
        except DataRefusal as refusal:
            remedies = refusal.alternatives[:1]
            waiting[:0] = [_Offer(f"{purpose}, and {each.purpose}", trial.changed(each.options)) for each in remedies]
        except UserError:
            continue
        else:
            offers.append(offer)
    return offers


def _refusal(error: DataError, offers: list[_Offer], command_of: CommandOf) -> DataError:
    if not offers:
        return DataError(_with_flags(str(error)))
    commands = _offers_text(offers, command_of, is_repeated=False)
    refusal = DataError(error.problem + commands)
    refusal.commands = commands
    return refusal


def _raise_doubt(doubt: Doubt, request: RunRequest, command_of: CommandOf) -> RunRequest | None:
    """Warn, or on a terminal ask. Return the request that the user prefers, if any."""
    offers = _offers(request, doubt.alternatives)
    warning = f"warning: {printable(doubt.problem)}"
    if not (has_terminal() and offers):
        say(warning + _offers_text(offers, command_of, is_repeated=True), err=True)
        return None
    choices = [*(printable(each.purpose) for each in offers), "go on as it is"]
    say("\n".join([warning, *(f"  {number}. {text}" for number, text in enumerate(choices, 1))]), err=True)
    while not 1 <= (number := typer.prompt("What should the run do?", default=1, err=True)) <= len(choices):
        say(f"give a number from 1 to {len(choices)}", err=True)
    if number > len(offers):
        return None
    chosen: RunRequest = offers[number - 1].request
    say(f"note: that is the same as\n  {command_of(chosen, True)}", err=True)
    return chosen


def _distinct(doubts: Iterable[Doubt]) -> Iterable[Doubt]:
    """Return one doubt for each set of remedies, since many files may raise the same."""
    return {repr(each.alternatives): each for each in doubts}.values()


def _offers_text(offers: Iterable[_Offer], command_of: CommandOf, *, is_repeated: bool) -> str:
    return "".join(
        f"\nTo {printable(purpose)}:\n  {printable(command_of(request, is_repeated))}" for purpose, request in offers
    )


def _with_flags(text: str) -> str:
    """Add the options that set the manifest's keys that a message names."""
    flags = {key: option_flag(name) for key, name in OPTION_OF_KEY.items() if f"data.{key}" in text}
    hints = [f"{flag} sets data.{key}" for key, flag in flags.items() if f"({flag})" not in text]
    return f"{text} ({', '.join(hints)})" if hints else text
