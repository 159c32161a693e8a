"""Reads prompts from files."""

from __future__ import annotations

import io
import json
import logging
import re
import sys
from collections.abc import Iterator, Sequence
from itertools import count
from pathlib import Path
from typing import Any, Final

from demo_t2v.config.inference import MAX_PROMPT_LENGTH
from demo_t2v.config.values import MAX_MOTION_PROMPT_LENGTH
from demo_t2v.core.atomic_io import reason
from demo_t2v.core.errors import UserError
from demo_t2v.core.launch import rank, world_size
from demo_t2v.core.messages import quoted
from demo_t2v.data.table import Row, Table, TableColumn
from demo_t2v.data.video.paths import find_video
from demo_t2v.inference.jobs import STANDARD_INPUT, PromptRow, check_prompt, check_text

COLUMNS: Final = (
    TableColumn(
        ("prompt", "prompts", "caption", "text", "sentence", "description", "prompt_en"), True
    ),
    TableColumn(("id", "video_id", "videoid", "prompt_id", "name", "file_name", "filename")),
    TableColumn(("motion", "motion_prompt", "motion_prompts")),
    TableColumn(("seed",)),
    TableColumn(("negative_prompt", "negative")),
    TableColumn(("image", "image_path", "first_frame")),
)
"""The columns of a file of prompts, with the names that other programs give them."""
_NOTHING: Final = ("", "-", "\u2013", "\u2014", "n/a", "na", "nan", "none", "null")
"""Texts that people and programs write into an empty cell."""

_UNSEEN: Final = re.compile("[\0\x1a\xad\u200b\u2060\ufeff]")
"""Soft hyphens, spaces without width, and marks of the beginning and the end of a file."""
_log = logging.getLogger(__name__)


def read_prompts(file: Path) -> list[PromptRow]:
    """The rows (id, prompt) of a file: CSV or similar text, a workbook, JSON or Parquet.

    A row with a `motion` is (id, prompt, motion). This is a motion prompt or a timeline, as one
    text in any form of `conditioning.motion_text`. `seed`, `negative_prompt` and `image` are for
    the videos of the row; the path of an `image` begins at the file's folder.

    A table has a header with `prompt` and, if wanted, other `COLUMNS`. Where `prompt` is the last
    column, commas in it need no quotes. A `.txt` file without names has a prompt in each line.
    Without ids, or where one is empty, the row's number counts (the first row below the header is
    1). A repeated id gets a number, with a warning. The file `-` is standard input. Raises
    UserError.
    """
    table = Table(
        _called(file),
        COLUMNS,
        free=True,
        listed=file.suffix.lower() in (".txt", ".md"),
        name_unused=True,
    )
    rows = [(row, _texts(row.cells, row.where)) for row in table.rows(_open(file))]
    if not rows:
        raise UserError(f"{_called(file)}: has no prompts")
    ids = _ids([(row, texts[1]) for row, texts in rows], _called(file))
    prompts = []
    for (row, (prompt, _, motion, seed, negative, image)), name in zip(rows, ids, strict=True):
        where = row.where
        texts = [name, check_prompt(prompt, f"{where}: column `prompt`")]
        if motion.casefold() not in _NOTHING:
            texts.append(motion)
        negative_prompt = None if negative.casefold() in _NOTHING else negative
        picture = None if image.casefold() in _NOTHING else _picture(file.parent, image)
        prompts.append(PromptRow(texts, _seed(seed, where), negative_prompt, picture))
    return prompts


def _picture(folder: Path, name: str) -> str:
    """The path of a picture that a file in `folder` names, perhaps as on Windows."""
    path = folder / Path(name).expanduser()
    found = path if path.exists() else find_video(folder, name)
    return str(found if found.exists() else path)


def _open(file: Path) -> io.BytesIO:
    if file == STANDARD_INPUT and world_size() > 1:
        raise UserError("several processes need a file of prompts, not standard input")
    try:
        return io.BytesIO(sys.stdin.buffer.read() if file == STANDARD_INPUT else file.read_bytes())
    except OSError as error:
        raise UserError(f"{_called(file)}: cannot be read ({reason(error, file)})") from None


def _called(file: Path) -> str:
    return "standard input" if file == STANDARD_INPUT else str(file)


def _ids(rows: Sequence[tuple[Row, str]], file: str) -> list[str]:
    """An id for each row with the one in its cell, all different.

    The second `cat` is `cat-2`, or the next free number.
    """
    names = [name for _, name in rows]
    if all(re.fullmatch(r"(\d+\.0+)?", name) for name in names):  # a column of floats
        names = [name.partition(".")[0] for name in names]
    names = [name or str(row.number) for (row, _), name in zip(rows, names, strict=True)]
    taken = {name.casefold() for name in names}
    numbers: dict[str, Iterator[int]] = {}
    changed: list[str] = []
    for place, name in enumerate(names):
        key = name.casefold()
        if key not in numbers:
            numbers[key] = count(2)
            continue
        tries = (f"{name}-{number}" for number in numbers[key])
        names[place] = next(new for new in tries if new.casefold() not in taken)
        taken.add(names[place].casefold())
        changed.append(f"{rows[place][0].where.removeprefix(f'{file}, ')} is {names[place]}")
    if changed and rank() == 0:
        more = f" and {len(changed) - 3} more" if len(changed) > 3 else ""
        _log.warning("%s: column `id` has repeated ids; %s", file, "; ".join(changed[:3]) + more)
    return names


def _seed(text: str, where: str) -> int | None:
    if text.casefold() in _NOTHING:
        return None
    is_number = re.fullmatch(r"\d{1,19}(\.0+)?", text, re.ASCII)
    if not is_number or (seed := int(text.partition(".")[0])) >= 2**63:
        right = "should be a whole number from 0 to 2^63 - 1"
        raise UserError(f"{where}: column `seed` {right}, not {quoted(text[:40])}")
    return seed


def _texts(cells: Sequence[Any], where: str) -> list[str]:
    """The text of each cell without space round it; ids and seeds may be numbers or dates."""
    texts = []
    for column, cell in zip(COLUMNS, cells, strict=True):
        name = column.names[0]
        number = name in ("id", "seed") and not isinstance(cell, bool | list | dict)
        if name == "motion" and isinstance(cell, list | dict):  # of a JSON or Parquet file
            cell = json.dumps(cell, ensure_ascii=False, default=str)
        if cell is not None and not isinstance(cell, str) and not number:
            raise UserError(f"{where}: column `{name}` should be text, not {type(cell).__name__}")
        text = "" if cell is None else _UNSEEN.sub("", str(cell)).replace("\xa0", " ").strip()
        longest = MAX_MOTION_PROMPT_LENGTH if name == "motion" else MAX_PROMPT_LENGTH
        check_text(text, f"{where}: column `{name}`", longest)
        texts.append(text)
    return texts
