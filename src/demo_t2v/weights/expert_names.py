"""Tell from a file's name which expert of Wan 2.2 A14B it belongs to.

`high_noise` and `hinoise` always name an expert. A bare `high` or `low` may instead describe the
content, as in `high_contrast`, `LOW_ANGLE_shot` or `sky_high`, so the words around it decide. The
same holds for `HN` and `LN`. `H`, `L`, `hi` and `lo` are too ambiguous to act on.

The step or epoch that a trainer adds to a name does not count:

| Trainer | Checkpoint |
|---|---|
| kohya's sd-scripts, musubi-tuner | `NAME-000012`, `NAME-step00001000` |
| ai-toolkit | `NAME_000001500`, `NAME_000001500_high_noise` |
| OneTrainer | `NAME2025-09-01_12-00-00-save-1000-5-0` |
| DiffSynth-Studio | `NAME/epoch-4`, `NAME/step-1000` |
| diffusion-pipe | `NAME/20250901_12-00-00/epoch10/adapter_model` |
| diffusers, SimpleTuner | `NAME/checkpoint-1000/pytorch_lora_weights` |
| The layout of `compare --run` | `NAME/checkpoints/00001000/`, `NAME/final/` |
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from itertools import permutations
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import ConfigError

_EXPERT_BY_INITIAL: Final = {"h": "high", "l": "low"}
_NOISE: Final = re.compile(r"(?:(?<![A-Za-z])|(?=Hi|Lo))(?i:(high|hi|low|lo)[ ._-]?noise)")
_BOTH: Final = re.compile(
    r"high[\W_]*(and[\W_]*)?low|low[\W_]*(and[\W_]*)?high"
    r"|(?<![a-z])(hn[\W_]*ln|ln[\W_]*hn)(?![a-z])",
    re.IGNORECASE,
)
_LEVEL: Final = re.compile(
    r"(?<![A-Za-z])(?:high|low)(?![a-z])|(?<![A-Z])(?:HIGH|LOW)(?![A-Za-z])|(?:High|Low)(?![a-z])"
    r"|(?:(?<![A-Za-z\d])[HLhl][Nn]|(?<=[a-z])[HL]N)(?![A-Za-z])"
)
"""Matches the word, also in `i2vHighV30`, but not a part of `slow`, `FLOW`, `Highway` or `j0hn`."""
_TECHNICAL: Final = (
    r"wan[\d.]*|a?14b|[ti]2v|lora|model|expert|lightx2v|lightning|mps|hps\d*"
    r"|(v|e|ep|epoch|r|rank|step|q|fp|bf|f)?[ _-]?\d+|\d+[ _-]?steps?|(480|720)p"
)
"""Words that describe a file rather than its content, such as a version, rank or precision."""
_BEFORE: Final = re.compile(rf"(^|(?<![a-z])({_TECHNICAL}))[\W_]*$", re.IGNORECASE)
_AFTER: Final = re.compile(rf"[\W_]*($|({_TECHNICAL})(?![a-z\d]))", re.IGNORECASE)
_CAPITALIZED: Final = re.compile(r"[\W_]*[A-Z\d]{2,}(?![a-z])")
_WORD: Final = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[^\W\dA-Z_]+")
_ABBREVIATED_PAIR: Final = re.compile(r"([bv]?)(?:h|hi|hn|hgh|high)([ev]?) \1(?:l|lo|ln|lw|low)\2")
"""Matches two words, also with the letter that `14BH`, `T2VHN`, `He20` or `Hv2` adds to them."""
_COUNTER: Final = r"steps?|epochs?|epoc|ep|e|checkpoint|ckpt|save"
_CHECKPOINT: Final = re.compile(
    r"(?:^|[ ._-]+|(?<=[a-z])(?=[A-Z]))"
    rf"(?i:(?:{_COUNTER})[ _-]?\d+|\d+(?:[ _-]?(?:{_COUNTER}))?|final)(?![A-Za-z\d])"
)
"""Matches a word such as `-000012`, `_e20`, `Epoch20` or `-100epoc`, with its separator."""
_CHECKPOINTS_FOLDER: Final = re.compile(r"checkpoints?|ckpts?|final-previous-\d+", re.IGNORECASE)


def find_lora_experts(files: Sequence[Path], requested: Sequence[str | None]) -> list[str | None]:
    """Return the expert of each LoRA that is loaded together, or None if nothing selects one.

    `requested` has the experts that the user chose, which take precedence. In a pair such as
    `style_H` and `style_L`, choosing the expert that one name suggests also settles the other.

    Raises:
        ConfigError: If two names look like such a pair, and no expert was chosen for either.
    """
    experts = [
        expert or find_named_expert(file, files)
        for file, expert in zip(files, requested, strict=True)
    ]
    for high, low in permutations(range(len(files)), 2):
        if (experts[high] and experts[low]) or not _may_be_pair(files[high], files[low]):
            continue
        if requested[high] == "high" or requested[low] == "low":
            experts[high], experts[low] = "high", "low"
        elif not (requested[high] or requested[low]):
            raise ConfigError(
                f"{files[high]} and {files[low]} may be a pair of LoRAs for the high-noise and the "
                "low-noise expert, but their names are ambiguous. Pass --lora-expert high, low or "
                "both for each --lora."
            )
    return experts


def find_named_expert(file: Path, others: Sequence[Path] = ()) -> str | None:
    """Return `high` or `low` if the file, or else its folder, is named for exactly one expert.

    `others` are the files that are used together with `file`. Two names that differ only in `high`
    and `low`, and in their checkpoints or other numbers, are a pair of experts.
    """
    for name, *other_names in zip(*map(_get_names, (file, *others)), strict=True):
        found = find_experts_in_name(_strip_checkpoint(name), map(_strip_checkpoint, other_names))
        # In `ink_e20_high`, the epoch shows that `high` does not belong to `ink`.
        if found := found or find_experts_in_name(name, other_names):
            return found.pop() if len(found) == 1 else None
    return None


def _get_names(file: Path) -> tuple[str, str]:
    """Return the name of a file, and the name of its nearest folder that is not a checkpoint."""
    folders = (each.name for each in file.parents if not _CHECKPOINTS_FOLDER.fullmatch(each.name))
    return file.stem, next((name for name in folders if _CHECKPOINT.sub("", name)), "")


def _strip_checkpoint(name: str) -> str:
    return _CHECKPOINT.sub("", name).strip(" ._-")


def find_experts_in_name(name: str, others: Iterable[str]) -> set[str]:
    """Return the experts that one name mentions, given the names that are used together with it."""
    if levels := _NOISE.findall(name):
        return {*map(_get_expert, levels)}
    if _BOTH.search(name):
        return {"high", "low"}
    other_words = [word for other in others for word in _LEVEL.finditer(other)]
    return {
        _get_expert(word[0])
        for word in _LEVEL.finditer(name)
        if _stands_alone(word) or any(_are_paired(word, other) for other in other_words)
    }


def _get_expert(word: str) -> str:
    return _EXPERT_BY_INITIAL[word[0].lower()]


def _stands_alone(word: re.Match[str]) -> bool:
    """Return True if `high` or `low` does not form a phrase with the word before or after it."""
    before, after = word.string[: word.start()], word.string[word.end() :]
    is_tag = word[0].isupper() or word[0].lower() in ("hn", "ln")
    if is_tag:  # as in `A14B-LOW-HoloCine`, unless it is part of `LOW_ANGLE`
        return bool(_AFTER.match(after) or (before and not _CAPITALIZED.match(after)))
    return bool(_AFTER.match(after) and _BEFORE.search(before))


def _are_paired(first: re.Match[str], second: re.Match[str]) -> bool:
    def get_remainder(word: re.Match[str]) -> str:
        return re.sub(r"\d+", "", f"{word.string[: word.start()]}/{word.string[word.end() :]}")

    is_opposite = _get_expert(first[0]) != _get_expert(second[0])
    return is_opposite and get_remainder(first).lower() == get_remainder(second).lower()


def _may_be_pair(high: Path, low: Path) -> bool:
    """Return True if two names differ only in a word that may stand for `high` and `low`.

    Checkpoints and other numbers are ignored, and the folders' names count only if the files' names
    have the same words.
    """
    for names in zip(_get_names(high), _get_names(low), strict=True):
        first, second = map(_list_words, names)
        if len(first) != len(second):
            return False
        if differences := [f"{a} {b}" for a, b in zip(first, second, strict=True) if a != b]:
            return len(differences) == 1 and bool(_ABBREVIATED_PAIR.fullmatch(differences[0]))
    return False


def _list_words(name: str) -> list[str]:
    return [word.lower() for word in _WORD.findall(_strip_checkpoint(name))]
