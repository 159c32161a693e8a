"""The size of grid videos and the characters in their labels."""

import weakref
from typing import Any

import numpy as np
import pytest

from demo_t2v.inference.grid import MAX_GRID_SIZE
from demo_t2v.visualization.text import draw_label, wrap_text
from demo_t2v.visualization.video_grid import VideoGrid


def test_label_cache_is_limited_but_holds_the_largest_grid() -> None:
    labels = [weakref.ref(draw_label(str(number), 60, 40)) for number in range(200)]
    assert 2 * MAX_GRID_SIZE < sum(label() is not None for label in labels) < len(labels)


@pytest.mark.parametrize(
    ("size", "columns", "cell"),
    [((720, 1280), 4, (1024, 576)), ((720, 1280), 3, (1280, 720)), ((1280, 720), 4, (576, 1024))],
)
def test_rows_fit_the_resolution_limit(size: Any, columns: int, cell: Any) -> None:
    video = np.zeros((1, *size, 3), np.uint8)
    assert VideoGrid([[video] * columns], ["it walks"], ["a dog"] * columns)._cell_size == cell


def test_labels_use_the_nearest_characters_of_the_font() -> None:
    label = draw_label("café—niño, Łódź, Straße, œuf, Việt", 400, 40)
    assert label == draw_label("cafe-nino, Lodz, Strasse, oeuf, Viet", 400, 40)
    assert wrap_text("“20°”…™", 400, 1) == ["“20°”…™"]


def test_only_characters_without_a_replacement_cause_a_warning(caplog: Any) -> None:
    wrap_text("café", 400, 1)
    assert not caplog.text
    wrap_text("一只狗", 400, 1)
    assert caplog.text.count("appear as boxes") == 1


@pytest.mark.parametrize(
    ("text", "label"),
    [
        ("a ≠ b", "a != b"),
        ("a ≮ b", "a <\N{COMBINING LONG SOLIDUS OVERLAY} b"),
        ("10² m, 10⁻¹² s, 2ⁿ", "10^2 m, 10^-12 s, 2^n"),
        ("1½ or ½", "1 1\N{FRACTION SLASH}2 or 1\N{FRACTION SLASH}2"),
        ("H₂O, 10₂, ①②, 1º", "H2O, 10_2, (1)(2), 1o"),
    ],
)
def test_labels_keep_their_meaning(text: str, label: str) -> None:
    assert wrap_text(text, 900, 1) == [label]


@pytest.mark.parametrize("anchor", ["rm", "md"])
@pytest.mark.parametrize(
    "text", ["A WOMAN WALKS HOME DOWN A WIDE MOUNTAIN ROAD", "W" * 50, "mmm wow " * 30, "0" * 70]
)
def test_wide_letters_are_not_cut_off(text: str, anchor: str) -> None:
    """The label has as much ink as its lines on a canvas that is certainly wide enough."""

    def count_ink(label: Any) -> int:
        return int((255 - np.asarray(label.convert("L"), np.int64)).sum())

    lines = wrap_text(text, 300, 4, margin=8 if anchor == "rm" else 0)
    whole = sum(count_ink(draw_label(line, 900, 40, anchor)) for line in lines)
    assert count_ink(draw_label(text, 300, 96, anchor)) == pytest.approx(whole, rel=0.005)


def test_header_may_use_the_whole_width_of_its_column() -> None:
    text = "a woman walks down a snowy mountain road at dawn with a brown dog and a wooden wagon"
    assert len(wrap_text(text, 160, 6)) == 5


def test_ordinary_captions_fill_their_lines() -> None:
    lines = wrap_text(
        "a little girl is riding a bicycle in the city, and it starts to rain", 300, 4
    )
    assert lines == ["a little girl is riding a bicycle in", "the city, and it starts to rain"]


def test_only_a_word_that_is_too_long_breaks_at_its_hyphen() -> None:
    assert wrap_text("step 50, lora-strength=0.5", 160, 2) == ["step 50,", "lora-strength=0.5"]
    assert wrap_text("lora-strength=0.5", 120, 2) == ["lora-", "strength=0.5"]
