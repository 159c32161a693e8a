"""Change weight files under a running command."""

import shutil
from pathlib import Path


def flip_bit(file: Path) -> None:
    """Change a weight in place. A second call restores it."""
    with file.open("r+b") as stream:
        stream.seek(-4, 2)
        value = stream.read(1)[0]
        stream.seek(-4, 2)
        stream.write(bytes([value ^ 1]))


def replace_by_renaming(file: Path) -> None:
    """Put a new file with another weight in the place of `file`."""
    shutil.copyfile(file.rename(file.with_suffix(".original")), file)
    flip_bit(file)
