"""Offer other commands when `init` refuses data or doubts its own guess. Each is tried before it is shown."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Iterable, Mapping
from copy import copy
from functools import cache
from glob import escape
from typing import TYPE_CHECKING, Any, NamedTuple

import typer

from geo_diloco.cli.init_data import COLUMN_OPTIONS, OPTION_OF_KEY, ROW_OPTIONS, TEMPLATES
from geo_diloco.cli.options import option_flag, say
from geo_diloco.errors import DataError, UserError
from geo_diloco.system import command_line

if TYPE_CHECKING:
    from geo_diloco.training.data.sources.advice import Alternative, DataAdvice, Doubt
    from geo_diloco.training.planning.recipe import Recipe

    Plan = Callable[[Mapping[str, Any], Callable[[str], None], DataAdvice], Recipe]

OFFERS_MAX = 3
TRIALS_MAX = 8


class InitCommand:
    """A call of `init`, which can be changed and written out."""

    def __init__(self, function: Callable[..., None], arguments: Mapping[str, Any]) -> None:
        self._defaults = {name: each.default for name, each in inspect.signature(function).parameters.items()}
        self.options = {name: arguments[name] for name in self._defaults}

    def changed(self, changes: Mapping[str, Any]) -> InitCommand:
        """Return the command with these options. Lists grow, and a description replaces the one before it."""
        options = dict(self.options)
        if not changes.keys().isdisjoint((*ROW_OPTIONS, *COLUMN_OPTIONS)):
            is_chat = not changes.keys().isdisjoint(("prompt", "prompt_field", "messages_field"))
            options |= {name: None for name in (*ROW_OPTIONS, *COLUMN_OPTIONS) if name != "system" or not is_chat}
        for name, value in changes.items():
            if name == "glob":
                options["data"] = [_narrowed(each, *value) for each in options["data"]]
            elif isinstance(value, list):
                options[name] = [*(options[name] or ()), *value]
            elif name in TEMPLATES and value:
                options[name] = value.replace(r"\n", r"\\n").replace("\n", r"\n")
            else:
                options[name] = value
        command = copy(self)
        command.options = options
        return command

    def __str__(self) -> str:
        flags = {name: value for name, value in self.options.items() if name != "path"}
        return command_line(["geo-diloco", "init", str(self.options["path"]), *self.flag_words(flags)])

    def flag_words(self, options: Mapping[str, Any]) -> list[str]:
        """Write out those of the options that differ from their defaults."""
        words = []
        for name, value in options.items():
            flag = "--from" if name == "from_run" else option_flag(name)
            if value == self._defaults.get(name):
                continue
            for each in value if isinstance(value, list) else [value]:
                if isinstance(each, bool):
                    words.append(flag if each else f"--no-{flag.removeprefix('--')}")
                else:
                    words += [flag, str(each)]
        return words


class _Offer(NamedTuple):
    purpose: str
    command: InitCommand


def advised(command: InitCommand, plan: Plan, *, can_ask: bool) -> Recipe:
    """Return the recipe of the command, or of the one that the user prefers to it. Raises UserError."""
    from geo_diloco.training.data.sources.advice import DataAdvice

    @cache
    def note(text: str) -> None:
        say(f"note: {_with_flags(text)}", err=True)

    while True:
        advice = DataAdvice()
        try:
            recipe = plan(command.options, note, advice)
        except DataError as error:
            raise _refusal(error, _offers(command, plan, _alternatives(error, advice))) from error
        preferred = (_raise_doubt(each, command, plan, can_ask=can_ask) for each in _distinct(advice.doubts))
        if (other := next(filter(None, preferred), None)) is None:
            return recipe
        command = other


def _alternatives(error: DataError, advice: DataAdvice) -> list[Alternative]:
    from geo_diloco.training.data.sources.advice import DataRefusal
    from geo_diloco.training.data.sources.guessing.suggestions import suggestions

    if not isinstance(error, DataRefusal):
        return []
    return list(error.alternatives) or suggestions(advice.sample)


def _offers(command: InitCommand, plan: Plan, alternatives: Iterable[Alternative]) -> list[_Offer]:
    """Return the commands that work. One that is refused for another reason is tried with that refusal's remedy."""
    from geo_diloco.training.data.sources.advice import DataAdvice, DataRefusal

    waiting = [_Offer(each.purpose, command.changed(each.options)) for each in alternatives]
    tried = {str(command)}
    offers: list[_Offer] = []
    while waiting and len(offers) < OFFERS_MAX and len(tried) <= TRIALS_MAX:
        purpose, trial = offer = waiting.pop(0)
        if str(trial) in tried:
            continue
        tried.add(str(trial))
        try:
            plan(trial.options, lambda text: None, DataAdvice())
        except DataRefusal as refusal:
            remedies = refusal.alternatives[:1]
            waiting[:0] = [_Offer(f"{purpose}, and {each.purpose}", trial.changed(each.options)) for each in remedies]
        except UserError:
            continue
        else:
            offers.append(offer)
    return offers


def _refusal(error: DataError, offers: list[_Offer]) -> DataError:
    if not offers:
        return DataError(_with_flags(str(error)))
    commands = _offers_text(offers)
    refusal = DataError(error.problem + commands)
    refusal.commands = commands
    return refusal


def _raise_doubt(doubt: Doubt, command: InitCommand, plan: Plan, *, can_ask: bool) -> InitCommand | None:
    """Warn, or on a terminal ask. Return the command that the user prefers, if any."""
    from geo_diloco.common.observability import printable

    offers = _offers(command.changed({"force": True}), plan, doubt.alternatives)
    warning = f"warning: {printable(doubt.problem)}"
    if not (can_ask and offers):
        say(warning + _offers_text(offers), err=True)
        return None
    choices = [*(printable(each.purpose) for each in offers), "go on as it is"]
    say("\n".join([warning, *(f"  {number}. {text}" for number, text in enumerate(choices, 1))]), err=True)
    while not 1 <= (number := typer.prompt("What should the run do?", default=1, err=True)) <= len(choices):
        say(f"give a number from 1 to {len(choices)}", err=True)
    if number > len(offers):
        return None
    chosen: InitCommand = offers[number - 1].command
    say(f"note: that is the same as\n  {chosen}", err=True)
    return chosen


def _distinct(doubts: Iterable[Doubt]) -> Iterable[Doubt]:
    """Return one doubt for each set of remedies, since many files may raise the same."""
    return {repr(each.alternatives): each for each in doubts}.values()


def _offers_text(offers: Iterable[_Offer]) -> str:
    from geo_diloco.common.observability import printable

    return "".join(f"\nTo {printable(each.purpose)}:\n  {printable(str(each.command))}" for each in offers)


def _narrowed(source: str, folder: str, pattern: str) -> str:
    is_meant = folder in (source, os.path.abspath(os.path.expanduser(source)))
    return f"{escape(source).rstrip('/')}/{pattern}" if is_meant else source


def _with_flags(text: str) -> str:
    """Add the options that set the manifest's keys that a message names."""
    hints = [f"{option_flag(name)} sets data.{key}" for key, name in OPTION_OF_KEY.items() if f"data.{key}" in text]
    return f"{text} ({', '.join(hints)})" if hints else text
