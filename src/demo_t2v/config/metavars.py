"""Placeholders for `--help` that also tell the CLI what kind of value an option accepts.

The CLI checks a placeholder's class, so its text can be reworded freely.
"""


class PathMetavar(str):
    """Marks an option that accepts a local path, so that `--out=~/videos` is expanded."""


class FileOrTextMetavar(PathMetavar):
    """Marks an option whose value is a path only if the file exists."""


class OverridesMetavar(str):
    """Marks a parameter that accepts config keys as `KEY=VALUE`."""
