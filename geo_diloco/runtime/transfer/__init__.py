"""Resumable blob uploads and downloads."""
