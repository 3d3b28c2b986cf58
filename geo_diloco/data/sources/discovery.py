"""Lists a source, selects its data files and probes them."""

from __future__ import annotations

import os
import random
import re
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import replace
from itertools import groupby

from geo_diloco.data.sources import workbooks
from geo_diloco.data.sources.advice import LEFT_OUT_SHARE_MAX, Alternative, DataAdvice, DataRefusal, Doubt
from geo_diloco.data.sources.context import READING_REVISION, Context, Released, SpecialTokens
from geo_diloco.data.sources.fields import NoTextError
from geo_diloco.data.sources.files import Corpus, DataFile, Notes, check_encoding, printable
from geo_diloco.data.sources.guessing.logs import collect_members, doubt_plain_text
from geo_diloco.data.sources.loaders import check_most_is_read, commonest_ending, without_loader_files
from geo_diloco.data.sources.location import Location
from geo_diloco.data.sources.probing import probe
from geo_diloco.data.sources.selection import TAR_SUFFIX, is_hidden, parse_name, select, without_app_files
from geo_diloco.data.sources.stores import matching, split_glob
from geo_diloco.data.sources.stores.retries import RateLimited
from geo_diloco.data.sources.streams import Opener, is_sheet
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec

_SAMPLE_ABOVE = 64
_SAMPLE_FILES = 16
_DOCUMENT_SHARE_MIN = 0.05
SAMPLED_TEXTS = 1000
SAMPLED_BYTES = 64 << 20


def discover(
    location: Location,
    spec: DataSpec,
    *,
    vocabulary: int | None = None,
    released: Released | None = None,
    advice: DataAdvice | None = None,
    revision: int = READING_REVISION,
    special_tokens: Callable[[], SpecialTokens] | None = None,
    recorded: Iterable[DataFile] = (),
) -> Corpus:
    """The data files of a source, sorted by name. Raises DataError.

    If `location` is a local folder that stands in for `spec.source`, the glob of `spec.source` applies to it.
    `vocabulary` is the number of token ids that the model accepts. For the other arguments, see `Context`.
    """
    try:
        check_encoding(spec.encoding or "utf-8")
    except ValueError as error:
        raise DataError(f'data.encoding: {error}; use a name such as "cp1252" or "shift_jis"') from error
    notes = Notes()
    if advice is not None:
        advice.messages.clear()
    with closing(Opener(location)) as opener:
        known = {(file.path, file.size): file for file in recorded}
        context = Context(opener, spec, vocabulary, notes, released, advice, revision, special_tokens, known)
        files, pattern = _list(context)
        heldout: list[DataFile] = []
        if location.store.single and len(files) == 1:
            train = files
        else:
            train, heldout = _select(context, files, pattern)
        excluded = frozenset(spec.exclude or ())
        train = [file for file in train if file.path not in excluded]
        if advice is not None and advice.wants_sample:
            train = _sampled(train)
        try:
            train, heldout = _resolve(context, train), _resolve(context, heldout)
        except DataRefusal as refusal:
            refusal.alternatives = [*_globs(location, train, pattern), *refusal.alternatives]
            raise
    train, heldout = _of_one_kind(context, train, heldout, pattern)
    if not train:
        reasons = "; ".join(notes.lines()) or "no files found"
        raise DataError(
            f"{printable(location.source)}: no training data ({reasons}); name a file, folder or glob with text, JSON, "
            "JSON Lines, CSV, Parquet, Arrow, MDS or token files"
        )
    if spec.rows and not any(each.guessed for each in spec.rows) and not all(file.is_table for file in train):
        notes.add(location.source, "the description of the rows does not apply to files without columns")
    if spec.keep_rows and context.is_strict and spec.source != spec.test_source:
        _check_filtered(location, train, pattern)
    doubt_plain_text(context, train)
    return Corpus(location.root, train, heldout, notes.lines())


def _sampled(files: list[DataFile]) -> list[DataFile]:
    """Of a source that has only text files, draw at least `SAMPLED_TEXTS`, with about `SAMPLED_BYTES` or more."""
    if any(parse_name(file.path).format != "text" for file in files):
        return files
    count = max(SAMPLED_TEXTS, len(files) * SAMPLED_BYTES // max(1, sum(file.extent for file in files)))
    return [files[index] for index in sorted(random.Random(0).sample(range(len(files)), min(count, len(files))))]


def holds_token_files(spec: DataSpec) -> bool:
    """Judge by its files' names or its first table whether a source is tokenised. False if it can't be listed."""
    if spec.own is not None:
        return spec.token_dtype is not None
    try:
        with closing(Opener(Location(spec.source))) as opener:
            context = Context(opener, spec, None, Notes(), None, None)
            files, pattern = _list(context)
            train = files if len(files) == 1 else _select(context, files, pattern)[0]
            formats = {parse_name(file.path).format for file in train}
            if len(formats) != 1 or formats <= {"tokens", "text", "csv", None}:
                return formats == {"tokens"}
            return probe(context, train[0]).holds_tokens
    except DataError:
        return False


def _select(context: Context, files: list[DataFile], pattern: str) -> tuple[list[DataFile], list[DataFile]]:
    logs: set[str] = set()
    if context.released is None:
        wants_log = any(each.answer_if for each in context.spec.own_rows)
        collect_members(context, files)
        files, logs = without_app_files(files, context.notes, wants_log=wants_log)
    train, heldout = select(context, files, pattern=pattern, logs=logs)
    if context.is_revised and not pattern:
        check_most_is_read(context, files, [*train, *heldout])
    return train, heldout


def _globs(location: Location, files: list[DataFile], pattern: str) -> list[Alternative]:
    """Offer the documents of a folder by themselves, if they are more than a remark beside its tables."""
    texts = [file for file in files if parse_name(file.path).format == "text" and file.member is None]
    if pattern or location.store.single or not texts:
        return []
    ending, glob = commonest_ending(texts)
    size = sum(file.extent for file in texts if file.name.endswith(ending))
    if size < _DOCUMENT_SHARE_MIN * sum(file.extent for file in files):
        return []
    return [Alternative(f"train on the {ending} files alone", {"glob": (location.source, glob)})]


def _narrowing(location: Location, files: list[DataFile], pattern: str, purpose: str) -> list[Alternative]:
    """Offer a folder's files as one source for each of their endings."""
    if pattern or location.store.single or not files or any(file.member and not is_sheet(file) for file in files):
        return []
    depth = "**/" * any("/" in file.name for file in files)
    globs = sorted({f"{depth}*{commonest_ending([file])[0]}" for file in files})
    return [Alternative(purpose, {"glob": (location.source, *globs)})]


def _check_filtered(location: Location, files: list[DataFile], pattern: str) -> None:
    """Refuse conditions that some of the files can't be tested with."""
    others = [file for file in files if not file.is_filtered]
    if not others:
        return
    tables = [file for file in files if file.is_filtered]
    problem = f"{location.describe(others[0].path)}: has no columns, so data.keep_rows can't filter it"
    raise DataRefusal(
        printable(problem),
        remedy="name only the tables, as with a glob, and give other files as a source without that key",
        alternatives=[
            *_narrowing(location, tables, pattern, "train on the tables alone"),
            Alternative("leave out the conditions", {"keep_rows": None}),
        ],
    ) from (None if tables else NoTextError(problem))  # in a mixture, `init` gives such a source no conditions


def _of_one_kind(
    context: Context, train: list[DataFile], heldout: list[DataFile], pattern: str
) -> tuple[list[DataFile], list[DataFile]]:
    """Keep either the conversation files or the text files, whichever are described or make up most."""
    is_chat = 2 * sum(file.weight for file in train if file.is_chat) > sum(file.weight for file in train)
    if context.spec.own_rows and any(file.reading for file in train):
        is_chat = context.spec.own_rows[0].is_chat
    masked = [file.path for file in train if file.has_loss_mask]
    is_chat = is_chat or bool(masked)
    if masked and not all(file.is_chat for file in train):
        where = printable(context.opener.location.describe(masked[0]))
        problem = f"{where}: has a loss mask that hides tokens, unlike other files of its source"
        raise DataError(problem, remedy="give each kind as a source of its own, in a mixture")
    kinds = "text beside conversations" if is_chat else "conversations beside text"
    others = {file.path for file in (*train, *heldout) if file.is_chat != is_chat}
    context.notes.forget(others)
    for path in others:
        context.notes.add(path, f"left out: {kinds}; to mix them, give each kind as a source of its own")
    if context.advice is not None:
        context.advice.doubts[:] = [each for each in context.advice.doubts if each.path not in others]
        context.advice.doubts += _kind_doubts(context.opener.location, train, others, pattern, kinds)
    return [each for each in train if each.is_chat == is_chat], [each for each in heldout if each.is_chat == is_chat]


def _kind_doubts(location: Location, files: list[DataFile], others: set[str], pattern: str, kinds: str) -> list[Doubt]:
    lost = [file for file in files if file.path in others]
    share = sum(file.weight for file in lost) / max(1, sum(file.weight for file in files))
    if share < LEFT_OUT_SHARE_MAX:
        return []
    problem = f"{location.source}: {share:.0%} of the data, such as {lost[0].path}, would be left out as {kinds}"
    problem += "; to mix them, give each kind as a source of its own"
    kept_endings = {commonest_ending([file])[0] for file in files if file.path not in others}
    is_apart = kept_endings.isdisjoint(commonest_ending([file])[0] for file in lost)
    mixing = _narrowing(location, files, pattern, "train on both kinds") if is_apart else []
    return [Doubt(problem, mixing, lost[0].path, "other_kind")]


def _glob_of(source: str) -> str:
    return "" if os.path.exists(os.path.expanduser(source)) else _stated_glob(source)


def _stated_glob(source: str) -> str:
    """Judge by the text alone. A path in somebody else's manifest is not looked up."""
    return split_glob(re.sub(r"\?[\w-]+=.*", "", source))[1]  # a URL's query is not a glob


def _list(context: Context) -> tuple[list[DataFile], str]:
    """The files with archives expanded, and the glob that selected them."""
    location, notes = context.opener.location, context.notes
    try:
        sizes = location.store.list(notes)
    except (OSError, ValueError) as error:
        where, cause = getattr(error, "filename", None) or location.source, getattr(error, "strerror", None) or error
        remedy = "try again later" if isinstance(error, RateLimited) else "check the path or URL and your access to it"
        raise DataError(printable(f"{where}: {cause}; {remedy}")) from error
    pattern = _glob_of(location.source)
    inherited = _glob_of(context.spec.source) if location.lent is None else _stated_glob(context.spec.source)
    if inherited and not (pattern or location.remote or location.store.single):
        if matches := matching(sizes, inherited):
            for name in sizes.keys() - matches.keys():
                notes.add(name, f"left out: does not match {inherited!r} of data.source")
            sizes, pattern = matches, inherited
        else:
            notes.add(location.source, f"nothing matches {inherited!r} of data.source, reading the whole folder")
    files = []
    for name, size in sorted(sizes.items()):
        try:
            file = DataFile(name=name, size=size, extent=size, weight=size)
        except ValueError:
            notes.add(name, "left out: the name is not a relative path in UTF-8; rename the file")
            continue
        if workbooks.is_workbook(name) and context.released is None and f"{parse_name(name).stem}.csv" in sizes:
            notes.add(name, "left out: also present as CSV")
            continue
        if parse_name(name).format == "mds" and not context.is_revised:
            notes.add(name, "left out: this run is older than the reader of MDS")
            continue
        with context.opener.reporting(file):
            files += [file] if is_hidden(name) else _expanded(context, file)
    if context.is_revised:
        files = without_loader_files(context, files, is_whole=not pattern)
    return files, pattern


def _expanded(context: Context, file: DataFile) -> list[DataFile]:
    """Return the members of an archive, or any other file alone."""
    if file.name.lower().endswith(".zip"):
        sizes = {m.filename: m.file_size for m in context.opener.archive(file).infolist() if not m.is_dir()}
        return [file.replace(member=name, extent=size, weight=size) for name, size in sorted(sizes.items())]
    if workbooks.is_workbook(file.name) and context.released is None:
        return _sheets(context, file)
    if TAR_SUFFIX.search(file.name) and not context.legacy:
        spans = sorted(context.opener.tar_members(file).items())
        return [file.replace(member=name, tar_span=span, extent=span[1], weight=span[1]) for name, span in spans]
    return [file]


def _sheets(context: Context, file: DataFile) -> list[DataFile]:
    try:
        names = context.opener.sheet_names(file)
    except workbooks.WorkbookError as error:
        if context.is_strict or context.opener.location.store.single:
            raise
        context.notes.add(file.name, f"left out: {error}")
        return []
    sheets = []
    for name, is_visible in names.items():
        if is_visible:
            sheets.append(file.replace(member=name + workbooks.SHEET_SUFFIX))
        else:
            context.notes.add(f"{file.name}/{name}", "left out: a hidden sheet")
    return sheets


def _resolve(context: Context, files: list[DataFile]) -> list[DataFile]:
    sizes: Counter[str] = Counter()
    groups: dict[tuple[str, str], list[DataFile]] = {}
    for file in files:
        suffix = parse_name(file.path).suffix
        sizes[suffix] += file.extent
        groups.setdefault((suffix, suffix and file.name.rpartition(".")[2]), []).append(file)
    resolved: list[DataFile] = []
    for (suffix, _), group in sorted(groups.items(), key=lambda each: is_sheet(each[1][0])):
        if is_sheet(group[0]):
            resolved += _probe_sheets(context, group, is_optional=bool(resolved))
            continue
        # Small JSON and CSV files beside a corpus in another format are often labels or statistics.
        optional = suffix in ("json", "csv", "tsv") and sizes[suffix] * 4 < sizes.total()
        method = _probe_remote if context.opener.location.remote else _probe_each
        resolved += method(context, group, optional)
    return sorted(resolved, key=lambda file: file.path)


def _probe_sheets(context: Context, sheets: list[DataFile], *, is_optional: bool) -> list[DataFile]:
    """Leave out the sheets without a table that can be read, such as a cover. A cover must not replace the table."""
    resolved = _probe_each(context, sheets, optional=True)
    if is_optional or any(each.reading is not None for each in resolved):
        return resolved
    largest = max(sheets, key=lambda each: len(context.opener.sheet(each)))
    is_read = any(each.path == largest.path for each in resolved)
    return resolved if is_read else resolved + _probe_each(context, [largest], optional=False)


def _probe_each(context: Context, files: list[DataFile], optional: bool) -> list[DataFile]:
    resolved = []
    for file in files:
        try:
            found = probe(context, file)
        except DataError as error:
            if not (optional and isinstance(error.__cause__, NoTextError)):
                raise
            context.notes.add(file.path, "left out: no text column (see data.text_field)")
            continue
        if found.extent:
            resolved.append(found)
        else:
            context.notes.add(file.path, "left out: empty")
    return resolved


def _probe_remote(context: Context, files: list[DataFile], optional: bool) -> list[DataFile]:
    """Determine how to read each remote file, opening only a sample if there are many.

    If the sampled files have the same options, the others get those options and a length estimated from their size.
    """

    def probe_stored(members: list[DataFile]) -> list[DataFile]:
        with closing(Opener(context.opener.location)) as opener:
            return _probe_each(replace(context, opener=opener), members, optional)

    def probe_all(chosen: list[DataFile]) -> list[DataFile]:
        stored = [list(members) for _, members in groupby(chosen, lambda file: file.name)]
        return [file for members in context.opener.location.retries.map(probe_stored, stored) for file in members]

    if len(files) <= _SAMPLE_ABOVE or files[0].member:
        return probe_all(files)
    indices = {number * (len(files) - 1) // (_SAMPLE_FILES - 1) for number in range(_SAMPLE_FILES)}
    sample = probe_all([files[index] for index in sorted(indices)])
    rest = [file for index, file in enumerate(files) if index not in indices]
    options = {file.replace(name="", size=0, extent=0, weight=0, granule=1) for file in sample}
    if len(sample) < len(indices) or len(options) > 1 or sample[0].format == "json":
        return sample + probe_all(rest)
    model = max(sample, key=lambda file: file.size)
    for file in rest:
        context.notes.add(file.path, f"not opened yet, assumed to be like the {_SAMPLE_FILES} files that were checked")
        extent, weight = (max(1, count * file.size // model.size) for count in (model.extent, model.weight))
        granule = extent if model.granule == model.extent else min(model.granule, extent)
        sample.append(model.replace(name=file.name, size=file.size, extent=extent, weight=weight, granule=granule))
    return sample
