"""Warn about images in a folder of frames that are probably not frames.

The check guesses from file names, so it reports only the clear cases.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from demo_t2v.core.messages import warn_once

_MIN_FRAMES: Final = 3
"""The number of numbered images that shows what a folder's frames look like."""
_NOT_A_FRAME: Final = re.compile(
    r"(?<![a-z])(depth|disparity|mask|matte|segmentation|thumb|thumbnail)s?(_?map)?[\W_\d]*$"
    r"|(?<![a-z])(alpha|disp|edge|flow|label|normal|seg)s?(_?map)?$"
    r"|^\D*(?<![a-z])(background|cover|grid|pose|poster|preview|sheet)s?$"
    r"|^flow_[xy]_\d+$"  # MMAction2's optical flow
)
"""Matches the end of a name. The words of the second line could name a shot if a number follows
them, and those of the third line could describe a numbered frame."""
_warned_datasets: set[Path] = set()
"""The parents of the reported folders. The other clips of a dataset are usually alike."""


def warn_about_stray_images(frames: Sequence[Path], images: Sequence[Path]) -> None:
    """Warn if `frames`, which were selected from all `images` of a folder, include a stray one."""
    numbered = [file for file in images if re.search(r"\d", file.stem) and not _is_stray(file)]
    dataset = frames[0].parent.parent
    if len(numbered) < _MIN_FRAMES or dataset in _warned_datasets:
        return
    hidden = {file.stem for file in numbered} - {file.stem for file in frames}
    if len(hidden) >= _MIN_FRAMES and (len(frames) == 1 or {*frames}.isdisjoint(numbered)):
        problem = (
            f"{frames[0]} hides {len(hidden):,} numbered images, because PNG files take priority"
        )
    elif stray := next(filter(_is_stray, frames), None):
        problem = f"{stray} counts as a frame, although its name suggests that it is not one"
    else:
        return
    _warned_datasets.add(dataset)
    warn_once(f"{problem}. Keep only the frames in this folder, and in any others like it.")


def _is_stray(image: Path) -> bool:
    return _NOT_A_FRAME.search(image.stem.lower()) is not None
