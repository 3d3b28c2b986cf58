"""Corpus discovery and range reads, for local and remote files. Imports no torch."""

from geo_diloco.training.data.sources.discovery import discover
from geo_diloco.training.data.sources.files import Corpus, DataFile, Record
from geo_diloco.training.data.sources.location import Location, is_remote
from geo_diloco.training.data.sources.reader import Reader

__all__ = ["Corpus", "DataFile", "Location", "Reader", "Record", "discover", "is_remote"]
