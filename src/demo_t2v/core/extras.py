"""Installation hints for error messages.

The hints never suggest installing this package by name, because the package is not on PyPI and
anyone could register its name there.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, metadata, requires, version
from typing import Final

from packaging.version import Version

from demo_t2v.core.errors import UserError
from demo_t2v.core.shell import join_command

_NAME: Final = "demo-t2v"
_EXTRA_REQUIREMENT: Final = re.compile(r"""([^;]+); extra == ['"]([\w-]+)['"]""")


def get_install_command(*extras: str) -> str:
    """Return the pip command that installs the given extras and keeps the installed torch."""
    pins = []
    if {"evaluation", "raft"} & set(extras):  # the newest torchvision may require a newer torch
        with suppress(PackageNotFoundError):
            pins.append(f"torch=={Version(version('torch')).public}")
    try:
        requirements = requires(_NAME) or []
    except PackageNotFoundError:  # running from an uninstalled clone
        return join_command(["pip", "install", "-e", f".[{','.join(extras)}]", *pins])
    found = map(re.Match.groups, filter(None, map(_EXTRA_REQUIREMENT.fullmatch, requirements)))
    packages = dict.fromkeys(package for package, extra in found if extra in extras)
    return join_command(["pip", "install", *packages, *pins])


def has_version(package: str, minimum: str) -> bool:
    """Return True if the installed version is at least `minimum`, or a prerelease of it."""
    return Version(version(package)) >= Version(f"{minimum}.dev0")


def check_versions(feature: str, minimums: Iterable[tuple[str, str]]) -> None:
    """Raise UserError if a package is older than the minimum version that `feature` requires."""
    outdated = [
        f"{name}>={minimum}" for name, minimum in minimums if not has_version(name, minimum)
    ]
    if outdated:
        command = join_command(["pip", "install", *outdated])
        raise UserError(f"{feature} requires {' and '.join(outdated)}. Run `{command}`.")


def get_repository_url() -> str:
    """Return the repository URL from the package metadata.

    If the metadata has no URL, the placeholder text "its repository" is returned.
    """
    try:
        (url, *_) = metadata(_NAME).get_all("Project-URL") or [""]
    except PackageNotFoundError:
        url = ""
    return url.partition(", ")[2] or "its repository"
