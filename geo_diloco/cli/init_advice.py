"""Offer other commands when a plan refuses data or doubts its own guess. Each is tried before it is shown."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from geo_diloco.cli.monitor.notices import keep_talking
from geo_diloco.cli.options import has_terminal, say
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
_GO_ON = "go on as it is"

CommandOf = Callable[[RunRequest], str]
"""Writes out the command for a request."""
Accept = Annotated[bool, typer.Option("--yes", help="Accept the guesses that would otherwise be asked about.")]


class _Offer(NamedTuple):
    purpose: str
    request: RunRequest


def advised(
    request: RunRequest, command_of: CommandOf, earlier: RunManifest | None = None, *, yes: bool
) -> tuple[RunRequest, RunPlan]:
    """Plan the request, or the one that the user prefers to it. `yes` accepts all doubts. Raises UserError."""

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
        doubts = _distinct(advice.doubts)
        questions = [each for each in doubts if each.needs_answer and not yes]
        if questions and not has_terminal():
            raise _unanswered(questions, request, command_of)
        for doubt in doubts:
            if doubt not in questions:
                say(f"warning: {printable(doubt.problem)}", err=True)
        preferred = (_ask(each, request, command_of) for each in questions)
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
    return _with_commands(error.problem, _offers_text(offers, command_of))


def _unanswered(doubts: list[Doubt], request: RunRequest, command_of: CommandOf) -> DataError:
    problems = ". ".join(printable(each.problem) for each in doubts)
    offers = _offers(request, (alternative for each in doubts for alternative in each.alternatives))
    commands = f"{_offers_text(offers, command_of)}\nTo {_GO_ON}:\n  {printable(command_of(request))} --yes"
    return _with_commands(f"{problems}. There is no terminal to ask on, so nothing was done.", commands)


def _with_commands(problem: str, commands: str) -> DataError:
    refusal = DataError(problem + commands)
    refusal.commands = commands
    return refusal


def _ask(doubt: Doubt, request: RunRequest, command_of: CommandOf) -> RunRequest | None:
    """Ask on the terminal. Return the request that the user prefers, if any."""
    offers = _offers(request, doubt.alternatives)
    warning = f"warning: {printable(doubt.problem)}"
    if not offers:
        say(warning, err=True)
        if not typer.confirm(f"{_GO_ON.capitalize()}?", err=True):
            raise DataError("nothing was done", remedy="correct the data, and repeat the command")
        return None
    choices = [*(printable(each.purpose) for each in offers), _GO_ON]
    say("\n".join([warning, *(f"  {number}. {text}" for number, text in enumerate(choices, 1))]), err=True)
    while not 1 <= (number := typer.prompt("What should the run do?", default=1, err=True)) <= len(choices):
        say(f"give a number from 1 to {len(choices)}", err=True)
    if number > len(offers):
        return None
    chosen: RunRequest = offers[number - 1].request
    say(f"note: that is the same as\n  {command_of(chosen)}", err=True)
    return chosen


def _distinct(doubts: Iterable[Doubt]) -> list[Doubt]:
    """Return one doubt for each set of remedies, since many files may raise the same."""
    return list({repr(each.alternatives or each.kind or each.problem): each for each in doubts}.values())


def _offers_text(offers: Iterable[_Offer], command_of: CommandOf) -> str:
    return "".join(f"\nTo {printable(purpose)}:\n  {printable(command_of(request))}" for purpose, request in offers)


def _with_flags(text: str) -> str:
    """Add the options that set the manifest's keys that a message names."""
    flags = {key: option_flag(name) for key, name in OPTION_OF_KEY.items() if f"data.{key}" in text}
    hints = [f"{flag} sets data.{key}" for key, flag in flags.items() if f"({flag})" not in text]
    return f"{text} ({', '.join(hints)})" if hints else text
