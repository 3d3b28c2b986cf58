"""Read conversations that are not plain lists of messages: trees, and text with a model's chat markup."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from geo_diloco.data.sources.rows.messages import Message, best_path, message, parse_nested
from geo_diloco.data.sources.streams import FormatError
from geo_diloco.manifest import MessagesForm

_ROLE = "(system|user|assistant|model|tool|ipython)"
_ROLES = {"model": "assistant", "ipython": "tool", "human": "user", "instruction": "user", "response": "assistant"}
_BEGINNING = re.compile(r"\s*(<s>|<bos>|<\|begin_of_text\|>|<\|startoftext\|>|<\|endoftext\|>)?\s*")
_TURN_END = re.compile(r"(</s>|<s>|<eos>|<end_of_turn>|<\|(im_end|eot_id|eom_id|end|endoftext|end_of_text)\|>)\Z")
_HEADERS: dict[MessagesForm, re.Pattern[str]] = {
    "chatml": re.compile(rf"<\|im_start\|> ?{_ROLE}\b"),
    "llama3": re.compile(rf"<\|start_header_id\|>{_ROLE}<\|end_header_id\|>"),
    "gemma": re.compile(rf"<start_of_turn>{_ROLE}\b"),
    "zephyr": re.compile(rf"<\|{_ROLE}\|>"),
    "llama2": re.compile(r"(\[INST\]|\[/INST\])"),
    "alpaca": re.compile(r"### (Instruction|Input|Response):"),
    "transcript": re.compile(r"(?:\A(?:### )?|\n\n|### )(System|Human|User|Assistant):"),
}
MARKUPS = tuple(_HEADERS)
_LLAMA2_SYSTEM = re.compile(r"<<SYS>>(.*?)<</SYS>>(.*)", re.DOTALL)
_CITATION = re.compile("\ue200[^\ue200\ue201]*\ue201")


def messages_in(value: Any, form: MessagesForm) -> list[Any]:
    """Raises FormatError if the value does not have this form."""
    if form == "replies":
        return best_path(parse_nested(value))
    if form == "chatgpt":
        return _chatgpt_messages(value)
    if not isinstance(value, str) or (turns := marked_up_messages(value, form)) is None:
        raise FormatError(f"is not a chat in the markup of {form}, unlike the first rows; correct or remove it")
    return turns


def marked_up_messages(text: str, form: MessagesForm) -> list[Message] | None:
    """Return the turns of a formatted chat, or None if the text is not one."""
    beginning = _BEGINNING.match(text)
    preamble, *pieces = _HEADERS[form].split(text[beginning.end() if beginning else 0 :])
    if not pieces or (preamble.strip() and form != "alpaca"):
        return None
    turns = [message("system", preamble.strip())] if preamble.strip() else []
    for header, content in zip(pieces[::2], map(_without_ends, pieces[1::2]), strict=True):
        name = {"[INST]": "user", "[/INST]": "assistant"}.get(header, header.lower())
        if form == "llama2" and (system := _LLAMA2_SYSTEM.fullmatch(content)):
            turns += [message("system", system[1].strip()), message("user", system[2].strip())]
        elif name != "input":
            turns.append(message(_ROLES.get(name, name), content))
        elif turns and content:
            turns[-1]["content"] += f"\n\n{content}"
    return turns


def _without_ends(content: str) -> str:
    content = content.strip()
    while end := _TURN_END.search(content, max(0, len(content) - 32)):
        content = content[: end.start()].rstrip()
    return content


def is_chatgpt(row: Any) -> bool:
    return isinstance(row, dict) and isinstance(row.get("mapping"), dict) and "current_node" in row


def _chatgpt_messages(row: Any) -> list[Message]:
    """Return the text that the user saw on the current branch, up to the first image or recording that they sent."""
    if not is_chatgpt(row):
        raise FormatError("is not a conversation of ChatGPT's export; correct or remove it")
    turns: list[Message] = []
    for sent in _current_branch(row["mapping"], row["current_node"]):
        role = _member(sent, "author").get("role")
        content = _member(sent, "content")
        parts = content.get("parts")
        is_hidden = _member(sent, "metadata").get("is_visually_hidden_from_conversation")
        is_for_a_tool = sent.get("recipient") not in (None, "all")
        is_text = content.get("content_type") in ("text", "multimodal_text") and isinstance(parts, list)
        if role not in ("system", "user", "assistant") or is_hidden or is_for_a_tool or not is_text:
            continue
        if not all(isinstance(each, str) for each in parts or ()):
            break
        text = _CITATION.sub("", "\n".join(parts or ()))
        if not text.strip():
            continue
        if turns and turns[-1]["role"] == role:
            turns[-1]["content"] += f"\n\n{text}"
        else:
            turns.append(message(role, text))
    return turns


def _current_branch(nodes: dict[str, Any], last: Any) -> Iterable[dict[str, Any]]:
    branch: dict[str, dict[str, Any]] = {}
    while isinstance(last, str) and last not in branch and isinstance(node := nodes.get(last), dict):
        branch[last] = _member(node, "message")
        last = node.get("parent")
    return reversed(branch.values())


def _member(value: dict[str, Any], key: str) -> dict[str, Any]:
    found = value.get(key)
    return found if isinstance(found, dict) else {}
