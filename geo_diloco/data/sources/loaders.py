"""Recognises what other trainers store beside their shards, and the folders whose shards can't be read."""

from __future__ import annotations

import json
import re
from collections import Counter

from geo_diloco.data.sources.advice import Alternative, DataRefusal
from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import DataFile, printable
from geo_diloco.data.sources.selection import is_hidden, is_metadata, parse_name
from geo_diloco.data.sources.streams import FormatError

INDEX_BYTES_MAX = 64 << 20
"""A larger index of MDS shards is left out without a check that its shards are there."""
REWRITE = "save the samples as Parquet, JSON Lines or MDS, or their tokens as .npy files"
MASK_REMEDY = (
    "save each example as a row with `input_ids` and `labels` in Parquet or JSON Lines, or to train on all tokens, "
    "move the mask away"
)

_HEAD_BYTES = 1 << 16
_INDEX_NAME = re.compile(r"(.*[._-])?(index|shardindex|shards|wids-meta)\.json")
_MDS_INDEX = re.compile(rb'(?s)\s*\{.*?"shards"\s*:\s*\[\s*\{.*?"(raw_data|column_encodings)"')
_LITDATA_INDEX = re.compile(rb'(?s)\s*\{.*?"chunks"\s*:\s*\[\s*\{.*?"chunk_(bytes|size)"')
_WIDS_INDEX = re.compile(rb'(?s)\s*\{.*?"shardlist"\s*:\s*\[')
_ZARR_NAMES = frozenset({".zarray", "zarr.json"})
_CACHE = re.compile(
    r".*-(document|sample|shuffle|dataset|dataset_sample)_index\.npy"  # Megatron Core
    r"|[0-9a-f]{32}(-.*-description\.txt|\.dsc|_(sample_)?index\.npy)"
    r"|.*indexmap.*\.npy|.*_(doc|sample|shuffle)_idx\.npy"  # earlier Megatron, and GPT-NeoX
    r"|.*\.idx\.(npy|info)"  # NeMo
    r"|global_indices.*\.npy"  # OLMo
    r"|.*\.ds\.(index|loss|metadata)"  # datatrove
    r"|shard\.\d+\.\w+\.meta(\.\w+)?"  # MDS with JSON or CSV shards
)
_SIDE_ARRAY = re.compile(r"(?i)(.*[._-])?(idx|index|indices|offsets?|lengths?|lens|sizes|masks?|labels)([._-].*)?")
_LOSS_MASK = re.compile(r"(?i)(?!.*attention)(.*[._-])?(masks?|labels)([._-].*)?")
_IDS_WORD = re.compile(r"(token_ids|input_ids|tokens)(?=[^/]*\.(npy|bin)$)")
_MEDIA = frozenset(
    "jpg jpeg png gif webp bmp tif tiff svg ico heic mp3 wav flac ogg opus m4a mp4 mov mkv webm avi".split()  # noqa: SIM905
)


def without_loader_files(context: Context, files: list[DataFile], *, is_whole: bool) -> list[DataFile]:
    """Leave out indexes and caches. `is_whole` says that no glob chose the files. Raises DataError."""
    names = {file.path for file in files}
    if context.is_strict:
        files = _without_masks(context, files)
    has_shards = any(file.member is not None or _is_tokens(file) for file in files)
    kept = []
    for file in files:
        name = file.path.rpartition("/")[2]
        with context.opener.reporting(file):
            if name in _ZARR_NAMES:
                raise FormatError("describes a Zarr array, which can't be read", remedy=REWRITE)
            is_index = bool(_INDEX_NAME.fullmatch(name)) and _is_index(context, file, names if is_whole else None)
        lists_shards = name == "manifest.jsonl" and has_shards and file.member is None
        if is_index or lists_shards or _CACHE.fullmatch(name):
            context.notes.add(file.path, "left out: an index or a cache of another loader")
        elif name.endswith(".idx") and file.path.removesuffix(".idx") + ".bin" in names:
            context.notes.add(file.path, "read as the index of the .bin file beside it")
        else:
            kept.append(file)
    return _without_side_arrays(context, kept)


def _is_tokens(file: DataFile) -> bool:
    return parse_name(file.path).format == "tokens"


def mask_names(file: DataFile) -> list[str]:
    """Return the names that a token file's loss mask may have."""
    if file.member is not None:
        return []
    if file.name.endswith(".ds"):
        return [f"{file.name}.loss"]
    words = ("labels_mask", "label_mask", "loss_mask") if _IDS_WORD.search(file.name) else ()
    return [_IDS_WORD.sub(word, file.name, count=1) for word in words]


def _without_masks(context: Context, files: list[DataFile]) -> list[DataFile]:
    """Leave out the loss masks that are read with their tokens, and refuse any other."""
    arrays = [each for each in files if _is_tokens(each) and not is_hidden(each.path)]
    paired = {name for each in arrays for name in mask_names(each)}
    masks = [each for each in arrays if _LOSS_MASK.fullmatch(parse_name(each.path).stem.rpartition("/")[2])]
    has_tokens = len(masks) < len(arrays)
    for file in (*(masks if has_tokens else ()), *(each for each in files if each.path.endswith(".ds.loss"))):
        if file.path not in paired:
            with context.opener.reporting(file):
                raise FormatError("is named like a loss mask, but its token file is not known", remedy=MASK_REMEDY)
    return [each for each in files if each.path not in paired]


def _without_side_arrays(context: Context, files: list[DataFile]) -> list[DataFile]:
    """An array with a name such as `offsets.npy` is taken for tokens only if it is most of them."""
    arrays = list(filter(_is_tokens, files))
    beside = [each for each in arrays if _SIDE_ARRAY.fullmatch(parse_name(each.path).stem.rpartition("/")[2])]
    if 2 * _size(beside) > _size(arrays):
        return files
    paths = {each.path for each in beside}
    for path in paths:
        context.notes.add(path, "left out: named like an index or a mask of the token files beside it")
    return [each for each in files if each.path not in paths]


def _size(files: list[DataFile]) -> int:
    return sum(each.extent for each in files)


def _is_index(context: Context, file: DataFile, present: set[str] | None) -> bool:
    """Raises FormatError for an index of shards that can't be read, or that are not among those `present`."""
    head = context.opener.head(file, _HEAD_BYTES)
    if _LITDATA_INDEX.match(head):
        raise FormatError("describes LitData chunks, which can't be read", remedy=REWRITE)
    is_mds = bool(_MDS_INDEX.match(head))
    if not is_mds and not _WIDS_INDEX.match(head):
        return False
    if context.opener.location.store.single and file.member is None:
        raise FormatError("is an index of shards, and holds no data", remedy="name the folder that it is in")
    if is_mds and present is not None and file.extent <= INDEX_BYTES_MAX:
        _check_shards(context, file, present)
    return True


def _check_shards(context: Context, index: DataFile, present: set[str]) -> None:
    folder = index.path.removesuffix(index.path.rpartition("/")[2])
    try:
        shards = json.loads(context.opener.head(index, INDEX_BYTES_MAX))["shards"]
        copies = [[folder + each[key]["basename"] for key in ("raw_data", "zip_data") if each[key]] for each in shards]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise FormatError("is a damaged index of MDS shards", remedy="download it again, or remove it") from error
    found = [[name for name in names if name in present] for names in copies]
    for names in filter(None, found):
        if not any(parse_name(name).format for name in names):
            problem = f"describes MDS shards with the compression {parse_name(names[0]).suffix!r}, which can't be read"
            raise FormatError(problem, remedy='write them again with compression="zstd"')
    if all(found):
        return
    missing = next(names for names, there in zip(copies, found, strict=True) if not there)
    problem = f"names {found.count([]):,} MDS shard(s) that are not there, such as {', or '.join(missing)}"
    if not any(found):
        raise FormatError(problem, remedy="download them")
    others = Alternative("train on the shards that are there", {"glob": (context.opener.location.source, "**/shard.*")})
    remedy = "download them, or remove this file to train on the others"
    raise FormatError(problem, remedy=remedy, alternatives=[others] if index.member is None else [])


def check_most_is_read(context: Context, files: list[DataFile], chosen: list[DataFile]) -> None:
    """Refuse a folder whose bytes are mostly in files that can't be read. Pictures, sound and video do not count."""
    paths = {each.path for each in chosen}
    unread: Counter[str] = Counter()
    total = _size(chosen)
    for file in (each for each in files if each.member is None and each.path not in paths):
        name = parse_name(file.path)
        is_unreadable = name.format is None and name.suffix not in _MEDIA
        if is_unreadable and not is_hidden(file.path) and not is_metadata(file.path):
            unread[f".{name.suffix}" if name.suffix else "unnamed"] += file.extent
    if not chosen or unread.total() <= total:
        return
    source = context.opener.location.source
    ending, glob = commonest_ending(chosen)
    share = unread.total() / (unread.total() + total)
    kinds = ", ".join(suffix for suffix, _ in unread.most_common(3))
    raise DataRefusal(
        printable(f"{source}: {share:.0%} of its bytes are in {kinds} files, which can't be read"),
        remedy=f"convert them to text, JSON Lines, Parquet or .npy, or move them away to train on the {ending} files",
        alternatives=[Alternative(f"train on the {ending} files alone", {"glob": (source, glob)})],
    )


def commonest_ending(files: list[DataFile]) -> tuple[str, str]:
    """Return the ending of the stored files that hold the most bytes, such as `.jsonl.gz`, and a glob for them."""
    sizes: Counter[str] = Counter()
    for file in files:
        sizes[file.name[len(parse_name(file.name).stem) :] or file.name.rpartition("/")[2]] += file.extent
    ending = sizes.most_common(1)[0][0]
    return ending, "**/" * any("/" in file.name for file in files) + f"*{ending}"
