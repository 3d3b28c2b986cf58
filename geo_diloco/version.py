"""The package version, importable from any layer."""

__version__ = "0.16.0"
PYTHON_VERSION = "3.15"
"""The version in .python-version."""
TORCH_VERSION = "2.16.0"
"""The version in constraints.txt. Other versions have other builds."""
