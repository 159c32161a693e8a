"""Bar charts with confidence intervals."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from PIL import Image, ImageDraw

from demo_t2v.evaluation.statistics import Estimate
from demo_t2v.visualization.text import load_label_font

CHART_COLORS: Final = (
    *("#0072B2", "#D55E00", "#009E73", "#CC79A7"),
    *("#E69F00", "#56B4E9", "#F0E442", "#505050"),
)
"""Colorblind-safe palette (Okabe and Ito, 2008). Gray replaces black, which hides error bars."""
GROUP_WIDTH: Final = 160
"""Minimum width of one bar group, including spacing, in pixels."""
_PLOT_HEIGHT: Final = 320  # pixels
_LEFT, _RIGHT, _ROW, _TICK = 80, 20, 24, 6  # pixels
_LEGEND_INDENT, _LABEL_GAP = 22, 8  # pixels


def draw_bar_chart(
    groups: Sequence[str], series: Mapping[str, Sequence[Estimate | None]], title: str
) -> Image.Image:
    """Draw a grouped bar chart with one bar per series and 95% confidence intervals.

    None entries are left blank. Group names may span several lines, and the image grows to fit all
    text. The axis starts at 0, so values must be non-negative.
    """
    bars = [estimate for estimates in series.values() for estimate in estimates if estimate]
    top = max(end for bar in bars for end in (bar.value, *(bar.interval or ()))) or 1.0
    header_height = (1 + len(series)) * _ROW + _ROW // 2
    header_width = max(_measure_width([title]), _LEGEND_INDENT + _measure_width(series))
    labels = [name.split("\n") for name in groups]
    label_height = max(3, *map(len, labels)) * _ROW + _ROW // 2
    group_width = max(GROUP_WIDTH, max(map(_measure_width, labels)) + _LABEL_GAP)
    base, right = header_height + _PLOT_HEIGHT, _LEFT + group_width * len(groups)
    size = (max(right + _RIGHT, _LEFT + header_width + _LABEL_GAP), base + label_height)
    image = Image.new("RGB", size, "white")
    draw, font = ImageDraw.Draw(image), load_label_font()

    def to_pixel_y(value: float) -> float:
        return base - value / top * _PLOT_HEIGHT

    draw.text((_LEFT, _ROW / 2), title, "black", font, anchor="lm")
    for tick in compute_ticks(0, top):
        line = to_pixel_y(tick)
        draw.line([(_LEFT, line), (right, line)], "#dddddd")
        draw.text((_LEFT - _TICK, line), f"{tick:g}", "black", font, anchor="rm")
    width = group_width * 0.8 / len(series)
    for number, (name, estimates) in enumerate(series.items()):
        color, row = CHART_COLORS[number % len(CHART_COLORS)], (1.5 + number) * _ROW
        draw.rectangle([_LEFT, row - 7, _LEFT + 14, row + 7], color)
        draw.text((_LEFT + _LEGEND_INDENT, row), name, "black", font, anchor="lm")
        for index, estimate in enumerate(estimates):
            if not estimate:
                continue
            left = _LEFT + group_width * (index + 0.1) + number * width
            draw.rectangle([left, to_pixel_y(estimate.value), left + width - 3, base], color)
            if estimate.interval:
                low, high = (to_pixel_y(max(0.0, end)) for end in estimate.interval)
                middle = left + width / 2 - 1.5
                draw.line([(middle, low), (middle, high)], "black", 2)
                for end in (low, high):
                    draw.line([(middle - 4, end), (middle + 4, end)], "black", 2)
    for index, lines in enumerate(labels):
        middle = _LEFT + group_width * (index + 0.5)
        for number, text in enumerate(lines):
            draw.text((middle, base + (number + 0.8) * _ROW), text, "black", font, anchor="mm")
    draw.line([(_LEFT, base), (right, base)], "black", 2)
    return image


def _measure_width(lines: Iterable[str]) -> int:
    """Return the width of the longest line in pixels."""
    width: float = max(map(load_label_font().getlength, lines))
    return math.ceil(width)


def compute_ticks(low: float, high: float) -> list[float]:
    """Return 2 to 6 ticks between `low` and `high`, spaced by 1, 2 or 5 times a power of ten."""
    power = 10.0 ** math.floor(math.log10((high - low) / 5))
    step = power * next((factor for factor in (1, 2, 5) if 5 * factor * power >= high - low), 10)
    return [step * count for count in range(math.ceil(low / step), math.floor(high / step) + 1)]
