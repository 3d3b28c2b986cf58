"""WhatsApp's exports, as rows with `time`, `sender` and `text`. A row's position is its byte offset.

    31/12/2025, 22:05 - Kim: a message from Android,
    which goes on in this line
    [31.12.25, 22:05:09] Lee: a message from iOS

A notice that only newer runs leave out has a `type` too.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import islice

from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import RECORD_BYTES_MAX, DataFile
from geo_diloco.data.sources.formats import Scan, tables
from geo_diloco.data.sources.guessing import logs
from geo_diloco.data.sources.rows.scopes import ALL_VALUES
from geo_diloco.data.sources.streams import FormatError, Opener, decode

_OWN_WORDS = "\u200e"
"""iOS puts this invisible mark before the app's own words, in any language."""
_INVISIBLE = re.compile("[\u200e\u200f\u202a-\u202e\u2066-\u2069\ufeff]")
_DATE = r"\d{1,4}[./-]\s?\d{1,2}[./-]\s?\d{1,4}"
_WORDS = r"[^\d\[\]:-]"  # such as ", ", " klo " or " p. m."
_CLOCK = r"\d{1,2}(?:[:.]|\sh\s)\d\d"
_SECONDS = r"(?:[:.]\d\d)?"
_STAMPS = (
    re.compile(rf"\[({_DATE}{_WORDS}{{1,12}}{_CLOCK}{_SECONDS}{_WORDS}{{0,20}})\]\s"),
    re.compile(rf"\[({_CLOCK}{_SECONDS}{_WORDS}{{1,12}}{_DATE})\]\s"),
    re.compile(rf"({_DATE}{_WORDS}{{1,12}}{_CLOCK}{_WORDS}{{0,20}}?)\s[-\u2013]\s"),
    re.compile(rf"({_CLOCK}{_WORDS}{{1,12}}{_DATE})\s[-\u2013]\s"),
)
_SENDER = re.compile(r"(.{1,100}?):(?:\s|$)")
_QUOTE = re.compile('["\u201c\u201d\u201e«»]')
_LOG_LEVEL = re.compile(r"\b(DEBUG|INFO|WARN(ING)?|ERROR)$")
_TITLE_LINES_MAX = 3
_MEDIA = re.compile(
    r"<[^<>=/\d]{0,40}[^!-~][^<>=/\d]{0,40}>"  # such as <Media omitted>, in any language
    r"|[A-Z]{3}-\d{8}-WA\d+\.\w* \(.*\)|.*\.\w+ \(file attached\)"
)
_EDITED = re.compile(r"<[^<>\n]{0,40}(edit[eaó]|bearbeitet|modifi|bewerkt|düzenlendi|изменено|diedit)[^<>\n]{0,20}>$")
_DELETED = (
    *("null", "This message was deleted", "You deleted this message", "Missed voice call", "Missed video call"),
    *("Diese Nachricht wurde gelöscht", "Du hast diese Nachricht gelöscht"),
    *("Se eliminó este mensaje", "Eliminaste este mensaje"),
    *("Ce message a été supprimé", "Vous avez supprimé ce message"),
    *("Mensagem apagada", "Esta mensagem foi apagada", "Você apagou esta mensagem"),
    *("Questo messaggio è stato eliminato", "Hai eliminato questo messaggio"),
)
"""What Android writes in place of a message, without any mark."""
_NOTICE = re.compile(
    r"(Missed( group)? (voice|video) call|Verpasster (Gruppen-?)?(Sprach|Video)anruf"
    r"|(Llamada( de voz)?|Videollamada) perdida|Appel (vocal|vidéo) manqué|(Chamada|Ligação) de (voz|vídeo) perdida"
    r"|(Chiamata( vocale)?|Videochiamata) persa|Live location shared|Live-Standort (wird )?geteilt"
    r"|Ubicación en tiempo real compartida|Localisation en direct partagée|Localização em tempo real compartilhada"
    r"|Posizione in tempo reale condivisa|Waiting for this message)\.?"
    r"|.{1,200}\.\w{2,4} \((Datei angehängt|archivo adjunto|fichier joint|(arquivo|ficheiro) anexado|file allegato)\)"
    r"|([^\n]{1,200}\n)?(location|Standort|ubicación|localisation|localização|posizione)\s?: https://maps\.\S+"
    r"|[^\W\d]{2,20}\s?:\n[^\n]{1,300}(\n[^\W\d]{2,20}\s?: [^\n]{1,200} \(\d+ [^\W\d]{1,20}\)){2,12}",  # a poll
    re.IGNORECASE,
)


def is_wanted(context: Context, file: DataFile, head: bytes) -> bool:
    """Return whether a text file is an export that is to be read as a chat. Any other export is noted for a doubt."""
    described = [each for each in context.spec.own_rows if each.answer_if and each.each == ALL_VALUES]
    is_described = any(context.is_init or each.messages_form == "whatsapp" for each in described)
    if context.advice is None and not is_described:
        return False
    lines = head.decode(file.encoding, "ignore").lstrip().splitlines()
    if not any(map(_stamp_of, lines[: _TITLE_LINES_MAX + 1])):
        return False
    rows = [row for _, row in _messages(enumerate(lines))]
    if not described and not any(_LOG_LEVEL.search(row["sender"]) for row in rows):
        logs.collect(context, file, rows)
    return is_described


def probe(context: Context, file: DataFile) -> DataFile:
    rows = [row for _, row in islice(_messages(_lines(context.opener, file)), tables.SAMPLE_ROWS)]
    if not rows:
        return file.replace(extent=0)
    return tables.resolve(context, file, {"time": "text", "sender": "text", "text": "text"}, rows.copy)


def scan(opener: Opener, file: DataFile, start: int) -> Scan:
    if not file.is_log:
        raise FormatError("the run does not say whose messages are the answers; tell the run's owner")
    rows = tables.RowScan(file, start)
    for position, row in _messages(_lines(opener, file)):
        yield from rows.entries(position, row.copy)
    yield from rows.remaining()


def _lines(opener: Opener, file: DataFile) -> Iterator[tuple[int, str]]:
    position = 0
    with opener.open(file) as stream:
        while data := stream.readline(RECORD_BYTES_MAX + 1):
            if position + len(data) > RECORD_BYTES_MAX:
                raise FormatError(f"the chat has over {RECORD_BYTES_MAX >> 20} MiB; split the file")
            for line in decode(data, file, position).rstrip("\r\n\x1a").split("\r"):
                yield position, line
            position += len(data)


def _stamp_of(line: str) -> re.Pattern[str] | None:
    visible = _INVISIBLE.sub("", line)
    return next((each for each in _STAMPS if each.match(visible)), None)


def _messages(lines: Iterable[tuple[int, str]]) -> Iterator[tuple[int, dict[str, str]]]:
    """Yield what people wrote. A stamp in another style than the first was pasted, and so is part of a message."""
    style = None
    stamp = None
    begin = 0
    entry: list[str] = []
    for position, line in lines:
        style = style or _stamp_of(line)
        if style and (following := style.match(_INVISIBLE.sub("", line))):
            if stamp and (row := _row(stamp, entry)):
                yield begin, row
            stamp = following
            begin = position
            entry = []
        entry.append(line)
    if stamp and (row := _row(stamp, entry)):
        yield begin, row


def _row(stamp: re.Match[str], lines: list[str]) -> dict[str, str] | None:
    sender = _SENDER.match(stamp.string, stamp.end())
    if sender is None or len(_QUOTE.findall(sender[1])) % 2:  # a notice, whose colon is in a quoted name
        return None
    colons = stamp.string.count(":", 0, sender.end())
    first = lines[0].split(":", colons)[-1].lstrip()
    if stamp[0].startswith("["):
        text = _from_ios("\n".join([first, *lines[1:]]), has_attachment=lines[0].startswith(_OWN_WORDS))
    else:
        is_media = _MEDIA.fullmatch(first) or (first.startswith(_OWN_WORDS) and first.endswith(")"))
        text = "\n".join(lines[1:] if is_media else [first, *lines[1:]])
    text = _EDITED.sub("", _INVISIBLE.sub("", text).strip()).strip()
    if not text or text.removesuffix(".") in _DELETED or _MEDIA.fullmatch(text):
        return None
    row = {"time": stamp[1], "sender": " ".join(sender[1].removeprefix("~").split()), "text": text}
    return row | {"type": "notice"} if _NOTICE.fullmatch(text) else row


def _from_ios(text: str, *, has_attachment: bool) -> str:
    """Remove the app's own words. The caption of a picture stays, and the name of a document does not."""
    written, _, own = text.partition(_OWN_WORDS)
    if has_attachment:
        return "" if written.endswith(" • ") else written
    return written if not written or own.startswith("<") else text
