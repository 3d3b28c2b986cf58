"""Translate a chat template into Ollama's language, by rendering marked messages and keeping the text between them."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from geo_diloco.data.chat.prompting import Prompting
from geo_diloco.data.chat.sandbox import Renderer

Message = dict[str, Any]


def _turns(**contents: str) -> list[Message]:
    return [{"role": role, "content": content} for content, role in contents.items()]


def _tool(name: str) -> dict[str, Any]:
    parameters = {"type": "object", "properties": {"key": {"type": "string", "description": "A key"}}}
    return {"type": "function", "function": {"name": name, "description": "A tool", "parameters": parameters}}


_SYSTEM = _turns(Rule9="system")
_TURNS = _turns(Ask7="user", Say8="assistant", Query5="user", Tell6="assistant")
_TOOLS = [_tool("Tool1"), _tool("Tool2")]
_CALLS = {"Call1": {"key": "Value1"}, "Call2": {"key": "Value2"}}
_RESULTS = ("Result1", "Result2")


class NoToolsError(Exception):
    """Says why Ollama can't use a template's tools."""


class _Separators(NamedTuple):
    """The text around the messages of an ordinary conversation."""

    after_question: str
    after_answer: str
    empty_reasoning: str
    ending: str


class _CallForm(NamedTuple):
    """The text around the parts of calls and their results."""

    opening: str
    after_name: str
    between_calls: str
    before_results: str
    between_results: str
    after_results: str
    before_question: str
    """What follows a call that got no result."""


class OllamaTemplate:
    """Methods raise DataError."""

    def __init__(self, renderer: Renderer, prompting: Prompting, bos: str) -> None:
        """`bos` is the token that Ollama adds by itself."""
        self._renderer = renderer
        self._prompting = prompting
        self._bos = bos
        self.separators = self._find_separators()
        """None if the template is more than fixed text between the messages."""

    def plain(self) -> str:
        """Return the template for a system message and alternating turns."""
        assert self.separators is not None
        question, answer = self._turn_actions()
        return (
            f"{self._opening(None)}\n{{{{- range .Messages }}}}\n"
            f'{{{{- if eq .Role "user" }}}}{question}\n{{{{- else if eq .Role "assistant" }}}}{answer}{{{{ end }}}}\n'
            f"{{{{- end }}}}{_literal(self.separators.empty_reasoning)}"
        )

    def with_tools(self) -> str:
        """Return the template that also has tools, calls and results. Raises NoToolsError."""
        if self.separators is None:
            raise NoToolsError("its chat template changes the text of messages")
        form = self._find_call_form(self.separators)
        question, answer = self._turn_actions()
        tag = form.opening.partition("{")[0].strip()
        if '"' in tag or not tag.isprintable():
            raise NoToolsError("its calls begin with a mark that a Modelfile can't hold")
        call = (
            f"{{{{ if $place }}}}{_literal(form.between_calls)}{{{{ else }}}}{_literal(form.opening)}{{{{ end }}}}"
            f"{{{{ $call.Function.Name }}}}{_literal(form.after_name)}{{{{ json $call.Function.Arguments }}}}"
        )
        lines = [
            # Ollama looks for calls behind the first plain text of the first test of ToolCalls.
            f"{{{{ if and false .ToolCalls }}}}{tag}{{{{ end }}}}" * bool(tag) + self._opening_with_tools(),
            '{{- $last := "" }}{{ range .Messages }}',
            f'{{{{- if eq .Role "tool" }}}}{_after("tool", form.between_results)}{_after("call", form.before_results)}',
            '{{- .Content }}{{ $last = "tool" }}',
            f'{{{{- else if eq .Role "user" }}}}{_after("call", form.before_question)}',
            f'{{{{- "" }}}}{_after("tool", form.after_results + self.separators.after_answer)}{question}',
            f'{{{{- $last = "" }}}}{{{{ else if eq .Role "assistant" }}}}{_after("tool", form.after_results)}',
            "{{- if .ToolCalls }}{{ .Content }}{{ range $place, $call := .ToolCalls }}" + call + "{{ end }}",
            f'{{{{- $last = "call" }}}}{{{{ else }}}}{answer}{{{{ $last = "" }}}}{{{{ end }}}}{{{{ end }}}}',
            f"{{{{- end }}}}{_after('tool', form.after_results)}{_literal(self.separators.empty_reasoning)}",
        ]
        return "\n".join(lines)

    def _turn_actions(self) -> tuple[str, str]:
        """Return what follows a question and an answer. A space before the answer is part of its first token."""
        assert self.separators is not None
        header = self.separators.after_question
        question = f"{{{{ .Content }}}}{_literal(header.rstrip(' '))}"
        answer = f"{_literal(' ' * header.endswith(' '))}{{{{ .Content }}}}{_literal(self.separators.after_answer)}"
        return question, answer

    # ---- the text before the first question

    def _opening(self, tools: Any, *, are_marks: bool = False) -> str:
        """With `are_marks`, the request's tools take the place of these."""
        actions = []
        for system in (_SYSTEM, self._trained_system()):
            text = self._render([*system, *_TURNS], tools).rpartition("Ask7")[0].removeprefix(self._bos)
            marks = {"Rule9": "{{ .System }}"} if system is _SYSTEM else {}
            actions.append(_with_actions(text, marks | (_list_of_tools(text) if are_marks else {})))
        return f"{{{{ if .System }}}}{actions[0]}{{{{ else }}}}{actions[1]}{{{{ end }}}}"

    def _trained_system(self) -> list[Message]:
        return [{"role": "system", "content": self._prompting.system}] if self._prompting.system else []

    def _opening_with_tools(self) -> str:
        """Ollama rewrites the JSON of tools, so those that the model was trained on stand here as they did then."""
        given = self._opening(_TOOLS, are_marks=True)
        if (trained := self._prompting.tool_list) is None:
            return f"{{{{ if .Tools }}}}{given}{{{{ else }}}}{self._opening(None)}{{{{ end }}}}"
        functions = [each.get("function") for each in trained if isinstance(each, dict)]
        names = [_string(str(each.get("name"))) for each in functions if isinstance(each, dict)]
        is_known = " ".join(["eq .Function.Name", *(names or ['""'])])
        return (
            f"{{{{ $differ := false }}}}{{{{ range .Tools }}}}{{{{ if not ({is_known}) }}}}"
            "{{ $differ = true }}{{ end }}{{ end }}\n"
            f"{{{{- if and .Tools (or $differ (ne (len .Tools) {len(names)})) }}}}{given}\n"
            f"{{{{- else }}}}{self._opening(trained)}{{{{ end }}}}"
        )

    # ---- probes

    def _render(self, messages: Sequence[Message], tools: Any = None) -> str:
        """Return "" if the template refuses the conversation."""
        conversation = json.dumps({"messages": messages, "tools": tools}).encode()
        return str(self._renderer.render([conversation])[0].get("text", ""))

    def _between(self, turns: Sequence[Message], tools: Any = None) -> list[str] | None:
        return _text_between(self._render(turns, tools), [each["content"] for each in turns])

    def _find_separators(self) -> _Separators | None:
        bare = self._between(_TURNS)
        if bare is None or self._between([*_SYSTEM, *_TURNS]) is None:
            return None
        _, after_question, after_answer, before_last, ending = bare
        # Only the last answer has a block of reasoning. The prompt ends with an empty one, unless the model fills it.
        if not before_last.startswith(after_question):
            after_question = before_last
        empty_reasoning = "" if self._prompting.enable_thinking else before_last.removeprefix(after_question)
        return _Separators(after_question, after_answer, empty_reasoning, ending)

    def _find_call_form(self, separators: _Separators) -> _CallForm:
        with_tools = self._between(_TURNS, _TOOLS)
        if with_tools is None:
            raise NoToolsError("its chat template takes no list of tools")
        if with_tools[2] != separators.after_answer:
            raise NoToolsError("its chat template lists the tools in the middle of a conversation")
        single = self._around_calls(1, with_results=True)
        if single is None:
            raise NoToolsError("its chat template does not write a call as a name and a JSON object")
        opening, after_name, before_results, after_results = single
        several = self._around_calls(2, with_results=True)
        unanswered = self._around_calls(1, with_results=False)
        header = separators.after_question.rstrip(" ")
        return _CallForm(
            opening=opening.removeprefix(header),
            after_name=after_name,
            between_calls=several[2] if several else before_results + after_results + opening.removeprefix(header),
            before_results=before_results,
            between_results=several[5] if several else "\n",
            after_results=after_results.rstrip(" "),
            before_question=unanswered[2] if unanswered else before_results,
        )

    def _around_calls(self, count: int, *, with_results: bool) -> list[str] | None:
        """Return the text between a question, the names and arguments of calls, their results, and the next message."""
        calls = dict(list(_CALLS.items())[:count])
        written = [{"type": "function", "function": {"name": name, "arguments": calls[name]}} for name in calls]
        results = [{"role": "tool", "content": each} for each in _RESULTS[: count * with_results]]
        following = _TURNS[1:] if with_results else _TURNS[2:]
        turns = [_TURNS[0], {"role": "assistant", "content": "", "tool_calls": written}, *results, *following]
        text = self._render(turns, _TOOLS)
        parts = [part for name, arguments in calls.items() for part in (name, _as_written(arguments, text))]
        pieces = _text_between(text, ["Ask7", *parts, *(each["content"] for each in (*results, following[0]))])
        return None if pieces is None else pieces[1:-1]


def _text_between(text: str, marks: Sequence[str]) -> list[str] | None:
    """Return the text before each mark, and after the last."""
    pieces = []
    for mark in marks:
        if not mark or text.count(mark) != 1:
            return None
        piece, _, text = text.partition(mark)
        pieces.append(piece)
    return [*pieces, text]


def _as_written(value: Any, text: str) -> str:
    """Return the JSON object in a text that has this value, or ""."""
    for start in (each.start() for each in re.finditer("{", text)):
        with suppress(ValueError):
            found, stop = json.JSONDecoder().raw_decode(text, start)
            if found == value:
                return text[start:stop]
    return ""


def _list_of_tools(text: str) -> dict[str, str]:
    """Return the text of the marked tools, with the action that lists a request's in that way."""
    for field, values in (("", _TOOLS), (".Function", [each["function"] for each in _TOOLS])):
        first, second = (_as_written(each, text) for each in values)
        if pieces := _text_between(text, [first, second]):
            each = f"{{{{ if $place }}}}{_literal(pieces[1])}{{{{ end }}}}{{{{ json $tool{field} }}}}"
            return {first + pieces[1] + second: f"{{{{ range $place, $tool := .Tools }}}}{each}{{{{ end }}}}"}
    raise NoToolsError("its chat template does not list the tools as JSON")


def _with_actions(text: str, actions: Mapping[str, str]) -> str:
    """Return a template that prints this text, with an action in the place of each of its keys."""
    parts = re.split(f"({'|'.join(map(re.escape, actions))})", text) if actions else [text]
    return "".join(actions.get(each) or _literal(each) for each in parts)


def _after(last: str, text: str) -> str:
    return f'{{{{ if eq $last "{last}" }}}}{_literal(text)}{{{{ end }}}}'


def _literal(text: str) -> str:
    """Return an action that prints this text."""
    return f"{{{{ {_string(text)} }}}}" if text else ""


def _string(text: str) -> str:
    """Return a string of Go. No text can end it, its action or the Modelfile's string."""
    escaped = r"\u0022".join(json.dumps(each, ensure_ascii=False)[1:-1] for each in text.split('"'))
    return '"' + "".join(each if each.isprintable() else f"\\U{ord(each):08x}" for each in escaped) + '"'
