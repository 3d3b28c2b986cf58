"""The package version, importable from any layer."""

__version__ = "0.16.0"
PYTHON_VERSION = "3.14"
"""The version in .python-version, and the newest one for which `TORCH_VERSION` has builds."""
TORCH_VERSION = "2.13.0"
"""The version in constraints.txt. Other versions have other builds."""
