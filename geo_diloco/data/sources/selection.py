"""Decides from names and sizes which files of a folder are data, and in which format."""

from __future__ import annotations

import re
from collections.abc import Callable, Container
from typing import NamedTuple

from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import DataFile, Format, Notes
from geo_diloco.data.sources.splits import Splits, StrictSplits, split_named

_CODE = "py pyi c h cc cpp hpp cu cs go rs java kt scala swift js jsx ts tsx rb php pl lua r hs sh sql lean"
_SUFFIXES: dict[Format, str] = {
    "text": f"txt text md markdown mdx rst tex org adoc raw tokens {_CODE}",
    "jsonl": "jsonl ndjson jsonlines",
    "json": "json",
    "csv": "csv tsv tab psv",
    "parquet": "parquet parq pq",
    "arrow": "arrow arrows feather ipc",
    "mds": "mds",
    "tokens": "bin npy ds",
}
_FORMATS = {suffix: name for name, suffixes in _SUFFIXES.items() for suffix in suffixes.split()}
_CODE_SUFFIXES = frozenset(_CODE.split())
_COMPRESSED = re.compile(r"\.(gz|gzip|zst|zstd|bz2|xz)$", re.IGNORECASE)
_HIDDEN = re.compile(r"(^|/)(\.|~\$|__MACOSX/|_delta_log/|_temporary/)")
TAR_SUFFIX = re.compile(r"\.(tar(\.(gz|gzip|zst|zstd|bz2|xz))?|tgz|tbz2?|txz|tzst)$", re.IGNORECASE)
_PAGE_SCRIPT = re.compile(r"_files/(.*/)?[^/]*\.js$|\.min\.js$", re.IGNORECASE)
_DOCUMENT_SUFFIXES = frozenset({"pdf", "html", "htm", "doc", "docx", "odt", "rtf", "epub", "xlsx"})
_METADATA = re.compile(
    r"(readme([._-][a-z]{2}){0,2}|licen[cs]e([._-](mit|apache|bsd|gpl|cc|data|code).*)?|copying|notice|citation"
    r"|data(set)?[_-]?(card|sheet)|(md5|sha\d+|check)sums?)(\.(md|txt|rst|markdown))?"
    r"|(dataset_infos?|dataset_dict|state|(.*[._-])?meta(data)?|.*config|stats|manifest|croissant|package(-lock)?"
    r"|datapackage|tokenizer|vocab|special_tokens_map|added_tokens)\.json"
    r"|(requirements|merges|vocab)\.txt|cache-[0-9a-f_o]+\.arrow|(pytorch_model.*|training_args)\.bin"
    r"|_success|_(common_)?metadata|.*\.idx",
    re.IGNORECASE,
)
_SLACK_DAY = re.compile(r"((?:.*/)?)[^/]+/\d{4}-\d\d-\d\d\.json")
_SLACK_LISTS = ("channels.json", "users.json", "org_users.json")
_SLACK_CANVAS = "canvas_in_the_conversation.json"
_WHATSAPP_CHAT = re.compile(r"_chat\.txt|[^/]*WhatsApp[^/]*\.txt")


class Name(NamedTuple):
    stem: str
    suffix: str
    """Lower case, without the compression suffix. Empty for endings such as ".001" and ".train"."""
    format: Format | None


def parse_name(path: str) -> Name:
    path = _COMPRESSED.sub("", path)
    stem, dot, suffix = path.rpartition(".")
    suffix = suffix.lower()
    if dot and suffix in _FORMATS:
        return Name(stem, suffix, _FORMATS[suffix])
    if not dot or "/" in suffix or suffix.isdigit() or split_named(suffix):
        return Name(path, "", None)
    return Name(stem, suffix, None)


def is_hidden(path: str) -> bool:
    return bool(_HIDDEN.search(path))


def is_metadata(path: str) -> bool:
    return bool(_METADATA.fullmatch(path.rpartition("/")[2]))


def is_training_file(path: str) -> bool:
    """False for hidden files, cards, metadata, and validation or test splits, judged by this relative path alone."""
    if is_hidden(path) or is_metadata(path):
        return False
    name = parse_name(path)
    return name.suffix in _CODE_SUFFIXES or Splits([]).of(name.stem, prose=name.format in ("text", None)) == "train"


def without_app_files(files: list[DataFile], notes: Notes, *, wants_log: bool) -> tuple[list[DataFile], set[str]]:
    """Leave out what Slack and WhatsApp export beside the messages. Also return the paths of those that hold them."""
    paths = {file.path for file in files}
    days = {path: day[1] for path in paths if (day := _SLACK_DAY.fullmatch(path))}
    roots = {path: root for path, root in days.items() if any(root + name in paths for name in _SLACK_LISTS)}
    prefixes = tuple(set(roots.values()))
    chats = {each.path: each.name for each in files if wants_log and _WHATSAPP_CHAT.fullmatch(each.member or "")}
    archives = set(chats.values())
    logs = roots.keys() | chats.keys()
    kept = []
    for file in files:
        is_of_slack = file.path.endswith(".json") and file.path.startswith(prefixes)
        is_of_app = is_of_slack or file.name in archives or file.path.endswith(_SLACK_CANVAS)
        if is_of_app and file.path not in logs:
            notes.add(file.path, "left out: a part of the export that holds no messages")
        else:
            kept.append(file)
    return kept, logs


def select(
    context: Context, files: list[DataFile], *, pattern: str, logs: Container[str] = ()
) -> tuple[list[DataFile], list[DataFile]]:
    """The training files and the validation files. Every other file gets a note.

    The paths in `logs` name no split, since a channel may be called `dev` or `test`.
    """
    notes = context.notes
    names = {file.path: parse_name(file.path) for file in files}
    kept = {file.path: file for file in files}

    def drop(reason: str, applies: Callable[[str], object]) -> None:
        for path in list(filter(applies, kept)):
            notes.add(path, f"left out: {reason}")
            del kept[path]

    def size(applies: Callable[[str], object]) -> int:
        return sum(file.extent for path, file in kept.items() if applies(path))

    def is_code(path: str) -> bool:
        return names[path].suffix in _CODE_SUFFIXES

    def is_tokens(path: str) -> bool:
        return names[path].format == "tokens"

    drop("hidden", is_hidden)
    drop("card, licence or metadata", is_metadata)
    drop("empty", lambda path: not kept[path].extent)
    asked = {parse_name(pattern).suffix} - {""}
    if size(lambda path: not names[path].suffix) > size(lambda path: names[path].format):
        asked.add("")
    drop("a document; export it as text or CSV", lambda path: names[path].suffix in _DOCUMENT_SUFFIXES - asked)
    if not context.legacy and "js" not in asked:
        drop("minified script, or script of a saved web page", _PAGE_SCRIPT.search)
    drop("unknown file type", lambda path: not names[path].format and names[path].suffix not in asked)
    drop("also present unpacked", lambda path: _is_packed_copy(kept[path], kept))
    if size(is_tokens) * 10 >= size(bool):
        drop("the token files beside it are the corpus", lambda path: not is_tokens(path))
    else:
        drop("small binary file in a text corpus", is_tokens)
    if size(is_code) < size(lambda path: names[path].format not in ("text", None)):
        drop("script beside the data", is_code)
    elif size(is_code) * 2 < size(bool):
        drop("script beside the data", lambda path: is_code(path) and re.search(r"(^|/)(prepare|download)[^/]*$", path))
    stems = {
        path: re.sub(r"(?i)\.(zip|tar(\.\w+)?|t[gx]z)/", "/", names[path].stem)
        for path in kept
        if not is_code(path) and path not in logs
    }
    splits = (StrictSplits if context.is_strict else Splits)(stems.values())
    split_of = {path: splits.of(stem, prose=names[path].format in ("text", None)) for path, stem in stems.items()}
    drop("repeats the start of its split", lambda path: split_of.get(path) == "excerpt")
    drop("test split", lambda path: split_of.get(path) == "test")
    heldout = [kept.pop(path) for path, split in split_of.items() if split == "validation"]
    for file in heldout:
        notes.add(file.path, "validation split, used for evaluation only")
    return list(kept.values()), heldout


def _is_packed_copy(file: DataFile, files: dict[str, DataFile]) -> bool:
    if file.member is None:
        plain = _COMPRESSED.sub("", file.name)
        return plain != file.name and plain in files
    beside = file.name[: file.name.rfind("/") + 1] + file.member
    below = f"{TAR_SUFFIX.sub('', file.name) if file.tar_span else file.name[: -len('.zip')]}/{file.member}"
    return any(path in files and files[path].extent == file.extent for path in (beside, below))
