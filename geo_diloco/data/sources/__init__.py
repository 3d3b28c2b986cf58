"""Corpus discovery and range reads, for local and remote files. Imports no torch."""

from geo_diloco.data.sources.discovery import discover
from geo_diloco.data.sources.files import Conversation, Corpus, CorpusRecord, DataFile, SourceUnavailable
from geo_diloco.data.sources.location import Location, is_remote
from geo_diloco.data.sources.reader import Reader
from geo_diloco.data.sources.selection import is_training_file

__all__ = [
    "Conversation",
    "Corpus",
    "CorpusRecord",
    "DataFile",
    "Location",
    "Reader",
    "SourceUnavailable",
    "discover",
    "is_remote",
    "is_training_file",
]
