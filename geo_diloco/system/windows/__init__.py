"""Calls of the Windows API that Python does not wrap. Constants have the names of Microsoft's documentation."""
