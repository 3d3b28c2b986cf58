"""The process that renders a chat template and finds the assistant's turns in the result.

`sandbox.Renderer` runs this file in a `LimitedProcess`, so it imports nothing from the package. Each line of input is
JSON: first the settings, then lists of conversations. Each is answered by one line.

Few templates mark the assistant's text. So every loop is instrumented to report where in the output it begins a
message. That needs one rendering, and also works if a template treats earlier turns differently from the last.
"""

from __future__ import annotations

import contextlib
import datetime
import json
import re
import string
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, NoReturn

from jinja2 import TemplateError, nodes
from jinja2.ext import Extension, loopcontrols
from jinja2.parser import Parser
from jinja2.sandbox import ImmutableSandboxedEnvironment

TODAY = datetime.datetime(2024, 7, 26)
"""What templates get as the current date, so that tokens are the same on every day."""
OUTPUT_CHARACTERS = 1 << 20
OUTPUT_FACTOR = 16
"""Limits a rendered conversation to this many times its input's length, plus `OUTPUT_CHARACTERS`."""

Message = dict[str, Any]
Span = tuple[int, int]
_REPORT = "report_position"
_BUFFERED = (nodes.Macro, nodes.CallBlock, nodes.AssignBlock, nodes.FilterBlock)


class _Skipped(Exception):
    """A conversation that can't be trained on. The arguments are a code and details."""


def _strftime_now(format: str) -> str:
    """Format `TODAY` alike on every system. Windows spells the unpadded `%-d` as `%#d`."""
    if sys.platform == "win32":
        format = "%%".join(part.replace("%-", "%#") for part in format.split("%%"))
    return TODAY.strftime(format)


def _report(event: str, *values: nodes.Expr) -> nodes.Node:
    call = nodes.Call(nodes.Name(_REPORT, "load"), [nodes.Const(event), *values], [], None, None)
    return nodes.ExprStmt(call).set_lineno(1)


class _GenerationTag(Extension):
    """Hugging Face's `{% generation %}` block."""

    def __init__(self, environment: Any) -> None:
        super().__init__(environment)
        self.tags = {"generation"}

    def parse(self, parser: Parser) -> nodes.Node:
        line = next(parser.stream).lineno
        body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        return nodes.Scope([_report("mark"), *body, _report("unmark")]).set_lineno(line)


def _instrument(node: nodes.Node) -> None:
    """Make loops report their items, except where output is buffered and has no position yet."""
    for name, children in node.iter_fields():
        if isinstance(node, _BUFFERED) or not isinstance(children, list):
            continue
        replaced = []
        for child in children:
            if isinstance(child, nodes.Node):
                _instrument(child)
            if isinstance(child, nodes.For) and isinstance(child.target, nodes.Name):
                child.body.insert(0, _report("item", nodes.Name(child.target.name, "load")))
                replaced += [_report("loop"), child, _report("done")]
            else:
                replaced.append(child)
        setattr(node, name, replaced)


@dataclass
class _Rendering:
    """A template's output, and which message each part of it belongs to."""

    text: str = ""
    size: int = 0
    turns: list[tuple[Message, int, int]] = field(default_factory=list)
    marked: list[Span] = field(default_factory=list)
    _loops: list[Message | None] = field(default_factory=list)
    _since: int = 0
    _marked_since: int = 0

    def report(self, event: str, item: Any = None) -> None:
        owner = next((each for each in reversed(self._loops) if each is not None), None)
        if owner is not None and self.size > self._since:
            continues = self.turns and self.turns[-1][0] is owner and self.turns[-1][2] == self._since
            self.turns.append((owner, self.turns.pop()[1] if continues else self._since, self.size))
        self._since = self.size
        if event == "loop":
            self._loops.append(None)
        elif event == "done":
            self._loops.pop()
        elif event == "item":
            self._loops[-1] = item if isinstance(item, dict) and "role" in item else None
        elif event == "mark":
            self._marked_since = self.size
        elif self.size > self._marked_since:
            self.marked.append((self._marked_since, self.size))


def _raise_exception(message: str) -> NoReturn:
    raise TemplateError(message)


def _to_json(
    value: Any, ensure_ascii: bool = False, indent: Any = None, separators: Any = None, sort_keys: bool = False
) -> str:
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)


def _common_length(first: str, second: str) -> int:
    pairs = enumerate(zip(first, second, strict=False))
    return next((place for place, (one, other) in pairs if one != other), min(len(first), len(second)))


def _is_trained(message: Message) -> bool:
    has_answer = str(message.get("content") or "").strip() or message.get("tool_calls")
    return message["role"] == "assistant" and message.get("weight") != 0 and bool(has_answer)


def _shows(text: str, part: str) -> bool:
    """Return whether `text` has the first and the last words of `part`. Templates may trim, escape or quote it."""
    if part.strip() in text:
        return True
    ends = part if len(part) <= 400 else f"{part[:200]} {part[-200:]}"
    return all(word in text for word in re.findall(r"\w+", ends))


class ChatTemplate:
    """A compiled template, with the options and helpers that transformers gives it."""

    def __init__(
        self, source: str, variables: dict[str, str], revision: int, *, skips_empty_reasoning: bool = False
    ) -> None:
        """`revision` and `skips_empty_reasoning` are those of the run's `ChatSpec`."""
        self._revision = revision
        environment = ImmutableSandboxedEnvironment(
            trim_blocks=True, lstrip_blocks=True, extensions=[_GenerationTag, loopcontrols]
        )
        environment.filters["tojson"] = _to_json
        environment.globals.update(raise_exception=_raise_exception, strftime_now=_strftime_now)
        del environment.filters["random"], environment.globals["lipsum"]
        tree = environment.parse(source)
        _instrument(tree)
        tree.set_environment(environment)
        self._template, self._variables = environment.from_string(tree), variables
        self._limit = OUTPUT_CHARACTERS
        self._learn_format()
        self._empty_block = self._last_header(enable_thinking=False) if skips_empty_reasoning else ""
        """With the header before it."""

    def _learn_format(self) -> None:
        """Find out what precedes and follows an answer, and whether a system message is rendered."""
        system, question, answer, second = (
            {"role": role, "content": content}
            for role, content in (("system", "Rule9"), ("user", "Ask7"), ("assistant", "Say8"), ("assistant", "Tell6"))
        )
        probe = self._render([question, answer, dict(question), second])
        if "Ask7" not in probe.text or "Say8" not in probe.text or "Tell6" not in probe.text:
            raise TemplateError("it leaves out the messages of a simple conversation")
        self._prompt = self._header = self._last_header()
        for message, start, stop in probe.turns:
            if message["role"] == "assistant":
                self._header = self._header[: _common_length(self._header, probe.text[start:stop])]
        self.ending = probe.text.rpartition("Tell6")[2]
        self._takes_system = False
        with contextlib.suppress(TemplateError):
            self._takes_system = "Rule9" in self._render([system, question, answer]).text

    def _last_header(self, **switch: bool) -> str:
        """Return what follows a question, to ask for its answer."""
        messages = [{"role": "user", "content": "Ask7"}]
        bare = self._render(messages).text
        prompted = self._render(messages, None, prompt=True, **switch)
        question_end = prompted.turns[-1][2] if prompted.turns else _common_length(bare, prompted.text)
        return prompted.text[question_end:]

    def _render(
        self, messages: list[Message], tools: Any = None, *, prompt: bool = False, **switch: bool
    ) -> _Rendering:
        result, pieces = _Rendering(), []
        given = {"messages": messages, "tools": tools, "documents": None, "add_generation_prompt": prompt}
        for piece in self._template.generate({**self._variables, **given, **switch, _REPORT: result.report}):
            pieces.append(piece)
            result.size += len(piece)
            if result.size > self._limit:
                raise MemoryError
        result.text = "".join(pieces)
        return result

    def example(self, messages: list[Message], tools: Any, size: int) -> tuple[str, list[Span]]:
        """Return the text and the spans of the trained turns. `size` is the conversation's length as JSON."""
        self._limit = OUTPUT_CHARACTERS + OUTPUT_FACTOR * size
        messages = self._adapted(messages)
        trained = list(filter(_is_trained, messages))
        try:
            rendering = self._render(messages, tools)
        except TypeError:  # some templates take a tool call's arguments only as JSON text
            for function in (call["function"] for each in messages for call in each.get("tool_calls", ())):
                function["arguments"] = _to_json(function["arguments"])
            rendering = self._render(messages, tools)
        text = rendering.text
        spans = self._traced_spans(rendering, messages) or list(self._prefix_spans(text, messages, tools))
        for message, (start, stop) in zip(trained, spans, strict=True):
            if any(call["function"]["name"] not in text[start:stop] for call in message.get("tool_calls", ())):
                raise _Skipped("tool_calls", "")
            last_word = re.split(r"\W+", message["content"][-64:].rstrip(string.punctuation + string.whitespace))[-1]
            if last_word not in text[start:stop] and not message.get("tool_calls"):
                raise _Skipped("template", "an answer is missing from its output")
        if self._revision >= 1:
            self._check_shown(messages, tools, text, spans)
        eos = self._variables.get("eos_token", "")
        if spans and spans[-1][1] == len(text) and not self.ending.strip():  # else the model would never stop
            text += eos
        if spans and text[spans[-1][1] :] == eos:
            spans[-1] = spans[-1][0], len(text)
        return text, [(self._after_empty_block(text, start), stop) for start, stop in spans]

    def _after_empty_block(self, text: str, start: int) -> int:
        """Return the end of the block in which an answer's span starts, or else that start."""
        size = len(self._empty_block)
        found = text.find(self._empty_block, max(0, start - size), start + size)
        return start if found < 0 else found + size

    def _check_shown(self, messages: list[Message], tools: Any, text: str, spans: list[Span]) -> None:
        """Skip a conversation of which the template leaves out a part.

        Only the last answer must show its reasoning, since models see their earlier turns without it.
        """
        if tools and self._leaves_out_tools(messages, text):
            raise _Skipped("tools", "")
        answers = list(filter(_is_trained, messages))
        if answers and answers[-1] is messages[-1]:
            last = text[slice(*spans[-1])]
            inline = answers[-1]["content"].rpartition("</think>")[0].replace("<think>", "")
            if not _shows(last, answers[-1].get("reasoning_content", "")):
                raise _Skipped("reasoning", "")
            if not _shows(last, inline):
                raise _Skipped("inline_reasoning", "")
        for message in messages:
            if not _shows(text, message["content"].rpartition("</think>")[2]):
                raise _Skipped("template", f"a message of the {message['role']} is missing from its output")

    def _leaves_out_tools(self, messages: list[Message], text: str) -> bool:
        try:
            return self._render(messages).text == text
        except (TemplateError, TypeError):  # the template needs them
            return False

    def _adapted(self, messages: list[Message]) -> list[Message]:
        for message in messages:
            if "reasoning_content" in message:
                message["thinking"] = message["reasoning_content"]
        if self._takes_system or [each["role"] for each in messages[:2]] != ["system", "user"]:
            return messages
        content = "\n\n".join(filter(None, (messages[0]["content"], messages[1]["content"])))
        return [messages[1] | {"content": content}, *messages[2:]]

    def _traced_spans(self, rendering: _Rendering, messages: list[Message]) -> list[Span] | None:
        """Return the text spans of the trained turns, from where the template's loop began each message.

        Return None unless each answer and each tool result was rendered in its own loop iteration.
        """
        roles = ("assistant", "tool")
        expected = [each for each in messages if each["role"] in roles]
        turns = [turn for turn in rendering.turns if turn[0]["role"] in roles]
        if [each["role"] for each in expected] != [turn[0]["role"] for turn in turns]:
            return None
        spans = []
        for message, (_, start, stop) in zip(expected, turns, strict=True):
            if not _is_trained(message):
                continue
            headers = (each for each in (self._prompt, self._header) if rendering.text.startswith(each, start))
            after_header = start + len(next(headers, ""))
            if self._revision >= 1 and message is messages[0]:
                after_header = self._greeting_start(rendering.text, message, start, stop)
            marked = [span for span in rendering.marked if start <= span[0] < stop] or [(start, stop)]
            spans.append((max(after_header, marked[0][0]), marked[-1][1]))
        return spans

    def _greeting_start(self, text: str, greeting: Message, start: int, stop: int) -> int:
        """Return where an answer begins that no message precedes. A default system prompt may stand before it."""
        content = text.rfind(greeting["content"].strip(), start, stop)
        for header in filter(None, (self._prompt, self._header)):
            if (found := text.rfind(header, start, stop if content < 0 else content)) >= 0:
                return found + len(header)
        return max(start, content)

    def _prefix_spans(self, text: str, messages: list[Message], tools: Any) -> Iterator[Span]:
        """Locate each answer by rendering the conversation up to it, and up to its end."""
        for index, message in enumerate(messages):
            if _is_trained(message) and index == 0 and self._revision >= 1:
                stop = _common_length(self._render(messages[:1], tools).text, text)
                yield self._greeting_start(text, message, 0, stop), stop
            elif _is_trained(message):
                before = self._render(messages[:index], tools, prompt=True).text
                after = self._render(messages[: index + 1], tools).text
                yield _common_length(before, text), _common_length(after, text)


def _answer(templates: dict[str, ChatTemplate], line: str, begin_task: Callable[[], None]) -> dict[str, Any]:
    begin_task()
    try:
        conversation = json.loads(line)
        tools = conversation.get("tools")
        template = templates.get("tool_use" if tools else "default") or templates["default"]
        text, spans = template.example(conversation["messages"], tools, len(line))
    except MemoryError:
        raise
    except _Skipped as skipped:
        return {"skipped": skipped.args[0], "detail": skipped.args[1]}
    except Exception as error:  # a template can raise anything
        return {"skipped": "template", "detail": str(error)[:200]}
    return {"text": text, "spans": spans}


def _reply(value: Any) -> None:
    sys.stdout.write(json.dumps(value) + "\n")
    sys.stdout.flush()


def main(begin_task: Callable[[], None]) -> None:
    settings = json.loads(sys.stdin.readline())
    begin_task()
    try:
        templates = {name: ChatTemplate(**arguments) for name, arguments in settings.items()}
    except MemoryError:
        raise
    except Exception as error:
        _reply({"error": str(error)[:200] or type(error).__name__})
        return
    _reply({"ending": templates["default"].ending})
    for line in sys.stdin:
        _reply([_answer(templates, each, begin_task) for each in json.loads(line)])
