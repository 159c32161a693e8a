"""Parser for the timeline formats listed in `conditioning.motion_text`."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Any, Final

from demo_t2v.conditioning.blend import Blend, make_fade
from demo_t2v.conditioning.timeline import Timeline, as_blend
from demo_t2v.core.errors import MotionPromptError
from demo_t2v.core.messages import quote_value

# These patterns assume normalized whitespace. Possessive quantifiers (`++`) prevent backtracking,
# which keeps matching fast on long inputs.
_NUMBER: Final = r"(?:\d{1,2}:\d\d(?:[.,]\d++)?+|\d++(?:[.,]\d++)?+|[.,]\d++)"
_SECONDS: Final = r"s(?:ec(?:onds?)?)?\b"
_TIME: Final = (
    rf"(?:[-*\u2022] )?(?:frames? ?)?(?P<first>-?{_NUMBER})(?: ?(?P<unit>{_SECONDS}))?"
    rf"(?: ?(?:[-\u2013\u2014]|to) ?(?P<last>{_NUMBER})(?: ?(?P<last_unit>{_SECONDS}))?)?"
)
"""Matches `8`, `0.5s`, `0:02` or `0-7`, optionally preceded by a list bullet or `frame`."""
_TIME_LABEL: Final = rf"(?P<time>{_TIME}) ?[:\uff1a](?!\d)"
"""Matches a time followed by a colon, but not ordinary text such as `10:30` or `16:9`."""
_TIME_PATTERN: Final = re.compile(_TIME, re.IGNORECASE)
_ENTRY: Final = re.compile(rf"{_TIME_LABEL}(?P<prompt>.*)", re.IGNORECASE)
_COMMA: Final = re.compile(rf"(?:, |\uff0c ?)(?={_TIME_LABEL})", re.IGNORECASE)
_NEXT_TIME_LABEL: Final = re.compile(rf" {_TIME_LABEL}", re.IGNORECASE)
_SEPARATOR: Final = re.compile(r"[;\uff1b\n|]")
_HEADING: Final = re.compile(rf"\[ ?(?=[^\[\]]*[s:])(?P<time>{_TIME}) ?\] ?:?", re.IGNORECASE)
"""Matches a time in square brackets that introduces a prompt, as in `[0:02] grows`."""
_BRACKET: Final = re.compile(rf"\[ ?{_TIME_LABEL}(?P<prompt>[^\[\]]*)\]", re.IGNORECASE)
_OPEN_BRACKET: Final = rf"\[ ?\.?+\d[\d.]*+(?:(?={_SECONDS})|(?!:\d\b|[^\W\d_]))"
_MALFORMED_BRACKET: Final = re.compile(
    rf"^{_OPEN_BRACKET}|{_OPEN_BRACKET} ?[^\d. \]]", re.IGNORECASE
)
"""Matches malformed entries such as `[1s waves` or `[8 waves`, but not `[4k` or `[16:9`."""
_NEAR_MISS: Final = re.compile(
    r"\(?(?:(?:beat|chapter|part|scene|second|segment|shot|step)s? )?"
    rf"{_TIME} ?(?P<sign>[%=).:>](?!\d))?",
    re.IGNORECASE,
)
"""Matches text that resembles a timeline entry but is not valid.

Examples are `0-2s falls`, `(0s) falls`, `0% falls`, `1. falls` and `Scene 1:`.
"""
_DECIMAL: Final = r"\d++(?:\.\d++)?+"
_RANGE_SUFFIX: Final = re.compile(
    rf"(?P<prompt>[^\[\]]*)\[ ?(?:(?P<first>{_DECIMAL}) ?[-\u2013] ?)?(?P<last>{_DECIMAL}) ?\]"
)
_QUOTE: Final = '["\u201c\u201d\u201e]'
_JSON: Final = re.compile(rf'{_QUOTE} ?\d[^"]*{_QUOTE} ?:|\{{ ?{_QUOTE}|\[ ?["\[{{]')
_RELAY_KEYS: Final = ("global_prompt", "local_prompts", "segment_lengths")
_EXAMPLE: Final = "Use the format `0: falls; 8: grows` or `0s: falls; 0.5s: grows`."


@dataclass(frozen=True)
class TimelineReader:
    """Parses the timeline of one video. See `parse_motion_prompt` for the arguments."""

    fps: float | None
    num_frames: int | None
    prompt: str | None
    notify: Callable[[str], object]

    def read_text(self, text: str) -> str | Timeline:
        """Parse a timeline from text, or return the text unchanged if it is not a timeline."""
        lines = [" ".join(line.split()) for line in text.replace("**", "").splitlines()]
        flat = "\n".join(filter(None, lines))
        if _JSON.match(flat):
            return self.read_json(text.strip())
        if flat.startswith("{") and flat.endswith("}") and _ENTRY.match(flat[1:].lstrip()):
            flat = flat[1:-1]
        flat = _COMMA.sub("\n", _HEADING.sub(r"\n\g<time>: ", flat))
        entries = list(filter(None, (part.strip() for part in _SEPARATOR.split(flat))))
        found = [_ENTRY.fullmatch(entry) for entry in entries]
        if found and found[0]:
            if len(found) > 1 or not found[0]["first"].strip("-0:.,"):
                return self.build_timeline([*map(_parse_entry, entries)])
            timeline = f"0: {self.prompt or 'it stands':.60}; {entries[0]:.60}"
            self.notify(
                f"Treating {quote_value(text):.60} as a plain prompt, because a timeline must "
                f"begin with `0:`. To change the motion during the video, write "
                f"{quote_value(timeline)}."
            )
        elif "|" in flat:
            return self.parse_pipe_separated(
                [part.strip() for part in flat.replace("\n", " ").split("|")]
            )
        elif _BRACKET.search(flat) or _MALFORMED_BRACKET.search(flat):
            return self.parse_brackets(flat.replace("\n", " "))
        elif any(found):
            raise MotionPromptError(
                f"Invalid timeline: {quote_value(entries[0]):.60} has no start frame. {_EXAMPLE}"
            )
        elif malformed := _find_malformed_entry(entries):
            raise MotionPromptError(
                f"Invalid timeline: {quote_value(malformed):.60} must begin with a frame number "
                f"followed by a colon. {_EXAMPLE}"
            )
        return text

    def read_json(self, text: str) -> str | Timeline:
        """Parse a JSON timeline or a FizzNodes schedule.

        A FizzNodes schedule has no enclosing braces, and each of its motions fades into the next.
        """
        text = text if '"' in text else re.sub(_QUOTE, '"', text)
        if text[0] != '"':
            return self.read_value(_parse_json(text))
        timeline = self.build_timeline(
            _to_entries(_parse_json(f"{{{text.rstrip(', ')}}}")), fills=True
        )
        changes = [make_fade(*map(as_blend, pair)) for pair in pairwise(timeline.prompts)]
        return replace(timeline, prompts=(*changes, timeline.prompts[-1]))

    def read_value(self, value: Any) -> str | Timeline:
        """Parse a timeline from a mapping, or from a list of pairs, mappings or strings."""
        if isinstance(value, Mapping) and not value.keys().isdisjoint(_RELAY_KEYS):
            return self.parse_prompt_relay(value)
        if isinstance(value, Sequence) and value and all(isinstance(item, str) for item in value):
            motion = self.read_text("; ".join(value))
            if len(value) > 1 and isinstance(motion, str):
                raise MotionPromptError(
                    f"Invalid timeline: {quote_value(value[0]):.60} has no start frame. {_EXAMPLE}"
                )
            return motion
        return self.build_timeline(_to_entries(value))

    def parse_prompt_relay(self, value: Mapping[str, Any]) -> Timeline:
        """Parse a Prompt Relay timeline, whose global prompt must match the content prompt."""
        if unknown := [key for key in value if key not in _RELAY_KEYS]:
            raise MotionPromptError(
                f"Invalid timeline: unknown key {quote_value(unknown[0]):.60}. The valid keys are "
                f"{', '.join(_RELAY_KEYS)}."
            )
        content, prompts, lengths = map(value.get, _RELAY_KEYS)
        if content and self.prompt is not None and str(content).split() != self.prompt.split():
            raise MotionPromptError(
                "Invalid timeline: `global_prompt` must match the content prompt, but got "
                f"{quote_value(content):.60}. Remove one of the two prompts."
            )
        if not isinstance(prompts, list | tuple) or not prompts:
            raise MotionPromptError(
                "Invalid timeline: `local_prompts` must be a non-empty list of strings."
            )
        lengths = lengths or [1] * len(prompts)
        try:
            shares = [float(length) for length in lengths]
        except (TypeError, ValueError, OverflowError):
            shares = []
        if len(shares) != len(prompts):
            raise MotionPromptError(
                f"Invalid timeline: `segment_lengths` must be a list of {len(prompts)} numbers, "
                "one per entry in `local_prompts`."
            )
        return self.divide_frames(prompts, shares)

    def parse_pipe_separated(self, parts: Sequence[str]) -> Timeline:
        """Parse a pipe-separated timeline: `waves | jumps` or `waves [0-50] | jumps [50-150]`."""
        if not any(map(_RANGE_SUFFIX.fullmatch, parts)):
            return self.divide_frames(parts, [1.0] * len(parts))
        prompts, shares, end = [], [], None
        for part in parts:
            found = _RANGE_SUFFIX.fullmatch(part)
            if not found:
                raise MotionPromptError(
                    f"Invalid timeline: {quote_value(part):.60} does not end with a range in "
                    "brackets. Use the format `waves [0-50] | jumps [50-150]`."
                )
            first, last = float(found["first"] or 0), float(found["last"])
            if found["first"] and end is not None and first not in (end, end + 1):
                raise MotionPromptError(
                    f"Invalid timeline: {quote_value(part):.60} begins at {first:g}, but the "
                    f"previous motion ends at {end:g}. Each range must begin where the previous "
                    "range ends."
                )
            prompts.append(found["prompt"].strip())
            shares.append(last - first)
            end = last
        return self.divide_frames(prompts, shares)

    def parse_brackets(self, text: str) -> Timeline:
        """Parse a timeline with bracketed entries, such as `stands [1s: waves] [3s: jumps]`."""
        entries = [(found["time"], found["prompt"].strip()) for found in _BRACKET.finditer(text)]
        outside = _BRACKET.sub("\n", text)
        if not entries or _MALFORMED_BRACKET.search(outside):
            raise MotionPromptError(
                f"Invalid timeline: {quote_value(text):.60} has a number in brackets without a "
                "motion. Use the format `[1s: waves] [3s: jumps]`."
            )
        rest = " ".join(filter(None, (part.strip(" ,;") for part in outside.split("\n"))))
        return self.build_timeline(entries, rest, fills=True)

    def divide_frames(self, prompts: Sequence[Any], shares: Sequence[float]) -> Timeline:
        """Build a timeline in which the prompts' durations are proportional to `shares`."""
        total = sum(shares)
        for prompt, share in zip(prompts, shares, strict=True):
            if not share > 0 or not math.isfinite(total):
                raise MotionPromptError(
                    f"Invalid timeline: {quote_value(prompt):.60} covers no frames. Segment "
                    "lengths must be positive and finite."
                )
        if self.num_frames is None:
            raise MotionPromptError("A timeline with relative lengths requires `num_frames`.")
        ends = [round(end / total * self.num_frames) for end in accumulate(shares)]
        starts = [0, *ends[:-1]]
        if any(first >= last for first, last in zip(starts, ends, strict=True)):
            raise MotionPromptError(
                "Invalid timeline: at least one segment would be shorter than one frame in a "
                f"{self.num_frames}-frame video. Use fewer segments or more frames."
            )
        return _make_timeline(starts, prompts)

    def build_timeline(
        self, entries: Sequence[tuple[Any, Any]], rest: str = "", fills: bool = False
    ) -> Timeline:
        """Build a timeline from (time, motion prompt) pairs.

        Frames not covered by an entry use the fallback motion prompt `rest`. If there is no
        fallback, the last motion continues to the end of the clip. If `fills` is True and the
        timeline does not start at frame 0, the first motion is extended back to frame 0.
        """
        starts: list[int] = []
        prompts: list[Any] = []
        end: int | None = 0  # exclusive end of the previous entry, if it has one
        for time, prompt in entries:
            start, next_end = self.parse_frame_range(time)
            if rest and end is not None and start > end:
                starts.append(end)
                prompts.append(rest)
            elif starts and end is not None and start not in (end - 1, end):
                raise MotionPromptError(
                    f"Invalid timeline: {quote_value(prompt):.60} begins at frame {start}, but the "
                    f"previous motion ends at frame {end - 1}. Start the new motion at frame {end}."
                )
            starts.append(start)
            prompts.append(prompt)
            end = next_end
        if fills and starts == sorted(starts) and starts[0] > 0:
            self.notify(
                f"The timeline has no motion before frame {starts[0]}, so "
                f"{quote_value(prompts[0]):.60} starts at frame 0."
            )
            starts[0] = 0
        if starts and end is not None and self.num_frames is not None:
            if end > self.num_frames + 1:
                raise MotionPromptError(
                    f"Invalid timeline: {quote_value(prompts[-1]):.60} ends at frame {end - 1}, "
                    f"but the last frame of the video is {self.num_frames - 1}."
                )
            if end < self.num_frames and rest:
                starts.append(end)
                prompts.append(rest)
            elif end < self.num_frames:
                self.notify(
                    f"The timeline has no motion from frame {end} onward, so "
                    f"{quote_value(prompts[-1]):.60} continues to the end."
                )
        if rest and rest not in prompts:
            raise MotionPromptError(
                f"Invalid timeline: {quote_value(rest):.60} has no start time, and the other "
                "motions already cover every frame. Add a start time in brackets, as in `[1s: "
                "waves]`."
            )
        return _make_timeline(starts, prompts)

    def parse_frame_range(self, time: Any) -> tuple[int, int | None]:
        """Convert a time or range to a start frame and an optional exclusive end frame."""
        found = _TIME_PATTERN.fullmatch(" ".join(str(time).split()))
        if not found:
            raise MotionPromptError(
                f"Invalid timeline: {quote_value(time):.60} is not a valid frame number or "
                f"timestamp. {_EXAMPLE}"
            )
        first, unit, last, last_unit = found.group("first", "unit", "last", "last_unit")
        is_time = bool(unit or last_unit or ":" in found[0])
        start = self.parse_frame(first, is_time, time)
        if last is None:
            return start, None
        end = self.parse_frame(last, is_time, time)
        if not is_time:  # a range of frames includes its last frame
            end += 1
        if end <= start:
            raise MotionPromptError(
                f"Invalid timeline: {quote_value(time):.60} ends before it begins. {_EXAMPLE}"
            )
        return start, end

    def parse_frame(self, number: str, is_time: bool, time: Any) -> int:
        """Convert a frame number, a time in seconds or a timestamp like `0:02` to a frame index."""
        minutes, _, seconds = number.replace(",", ".").rpartition(":")
        value = float(seconds) + 60 * float(minutes or 0)
        if is_time and not 0 < (self.fps or 0) < math.inf:
            raise MotionPromptError(
                f"The timestamp {quote_value(time):.60} requires a positive `fps`. Set `fps` or "
                "use frame numbers."
            )
        if value < 0:
            raise MotionPromptError(
                f"Invalid timeline: {quote_value(time):.60} begins before the start of the video. "
                f"{_EXAMPLE}"
            )
        value *= self.fps if is_time and self.fps else 1
        if not math.isfinite(value) or (not is_time and value % 1):
            raise MotionPromptError(
                f"Invalid timeline: {quote_value(time):.60} is not a valid frame number. {_EXAMPLE}"
            )
        return round(value)


def _make_timeline(starts: Sequence[int], prompts: Sequence[Any]) -> Timeline:
    """Build a timeline, parsing any blends in its prompts."""
    for prompt in prompts:
        if not isinstance(prompt, str | Blend):
            raise MotionPromptError(
                f"Invalid timeline: {quote_value(prompt):.60} is not a string. {_EXAMPLE}"
            )
    blends = map(as_blend, prompts)
    read = (text if blend.is_plain else blend for text, blend in zip(prompts, blends, strict=True))
    return Timeline(tuple(starts), tuple(read))


def _parse_entry(text: str) -> tuple[str, str]:
    """Split an entry such as `8: grows` into its time and motion prompt."""
    found = _ENTRY.fullmatch(text)
    if not found:
        raise MotionPromptError(
            f"Invalid timeline: {quote_value(text):.60} has no start frame. {_EXAMPLE}"
        )
    if mark := _NEXT_TIME_LABEL.search(found["prompt"]):
        raise MotionPromptError(
            f"Invalid timeline: expected a semicolon before `{mark[0].strip():.60}`. {_EXAMPLE}"
        )
    return found["time"], found["prompt"].strip()


def _find_malformed_entry(entries: Sequence[str]) -> str:
    """Return the first item that looks like a malformed timeline entry, or "" if there is none."""
    found = []
    for entry in entries:
        start = _NEAR_MISS.match(entry)
        if start and (start["unit"] or start["last"] or start["sign"]):
            found.append((entry, start["first"]))
    is_timeline = len(found) > 1 or (found and not found[0][1].strip("-0:.,"))
    return found[0][0] if is_timeline else ""


def _to_entries(value: Any) -> list[tuple[Any, Any]]:
    """Convert a mapping, or a list of pairs or mappings, to (time, motion prompt) pairs."""
    if isinstance(value, Mapping):
        return list(value.items())
    entries: list[tuple[Any, Any]] = []
    for item in value if isinstance(value, Sequence) else [value]:
        if not isinstance(item, Mapping) and not is_timeline_entry(item):
            raise MotionPromptError(
                f"Invalid timeline: {quote_value(item):.60} has no start frame. {_EXAMPLE}"
            )
        entries += item.items() if isinstance(item, Mapping) else [tuple(item)]
    return entries


def is_timeline_entry(value: Any) -> bool:
    """Return True if `value` is a (time, motion prompt) pair."""
    if isinstance(value, str) or not isinstance(value, Sequence) or len(value) != 2:
        return False
    time = value[0]
    return isinstance(time, int | float) or (
        isinstance(time, str) and _TIME_PATTERN.fullmatch(" ".join(time.split())) is not None
    )


def _parse_json(text: str) -> Any:
    """Parse JSON. An object with duplicate keys is returned as a list of (key, value) pairs."""
    try:
        return json.loads(
            text,
            strict=False,
            object_pairs_hook=lambda pairs: (
                dict(pairs) if len(dict(pairs)) == len(pairs) else pairs
            ),
        )
    except (ValueError, RecursionError):
        example = '`"0": "falls", "8": "grows"`'
        raise MotionPromptError(
            f"Invalid timeline: {quote_value(text):.60} is not valid JSON. Use the format "
            f"{example}."
        ) from None
