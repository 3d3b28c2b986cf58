"""The package version, importable from any layer."""

__version__ = "0.15.0"
PYTHON_VERSION = "3.11"
"""The version that this release was tested with."""
TORCH_VERSION = "2.13.0"
"""The version in constraints.txt. Other versions have other builds."""
