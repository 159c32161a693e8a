"""Draw optical flow arrows and attention heatmaps over video frames, and encode GIF previews."""

from __future__ import annotations

import base64
import math
from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np
import torch
from einops import rearrange
from numpy.typing import NDArray
from PIL import Image, ImageDraw, ImageFont

from demo_t2v.data.clips.whole_clips import Frames, get_evenly_spaced_indices
from demo_t2v.data.video import encode_gif
from demo_t2v.visualization.grids import COLUMNS, GAP, make_image_grid
from demo_t2v.visualization.labels import wrap_label
from demo_t2v.visualization.normalized_flow import estimate_flow

HEIGHT: Final = 160
"""Default height of an enlarged frame, in pixels."""
EXPLANATION_COLUMNS: Final = 8
"""Maximum number of frames per row in the figure of `demo-t2v explain`."""
# Labeled figures use a few large frames, because the web UI scales each figure down to its column
# width.
_FIGURE_HEIGHT: Final = 256
_FIGURE_COLUMNS: Final = 4
_FIGURE_FONT_SIZE: Final = 26
_TITLE_SCALE: Final = 0.55  # `wrap_label` measures text in a font of about this relative size

_FLOW_CELLS: Final = 6  # along the shorter side of a frame; each cell gets at most one arrow
_ARROW_GAIN: Final = 3.0  # arrow length relative to the displacement between two frames
_ARROW_LENGTHS: Final = (0.55, 0.95)  # minimum and maximum, in cells
_MIN_DISPLACEMENT: Final = 1 / 200  # as a fraction of the frame height
_MIN_COLOR_CHANGE: Final = 24  # out of 255
_MIN_CHANGED_FRACTION: Final = 0.1  # as a fraction of the pixels in a cell
_ARROW_COLOR: Final = (255, 230, 0)
_SUPERSAMPLING: Final = 3  # Pillow does not antialias polygons

_COLORMAP: Final = np.array(
    [(0, 0, 8), (87, 16, 110), (188, 55, 84), (249, 142, 9), (252, 255, 164)], np.float32
)  # evenly spaced stops that approximate Matplotlib's "inferno"
_HEATMAP_OPACITY: Final = 0.65
_PREVIEW_SIZE: Final = 128


def encode_gif_data_uri(frames: Frames, fps: float) -> str:
    """Encode the frames as a data URI of a looping GIF, scaled to fit within 128x128 pixels."""
    height, width = frames.shape[1:3]
    scale = min(1.0, _PREVIEW_SIZE / max(height, width))
    size = (max(1, round(width * scale)), max(1, round(height * scale)))
    small = np.stack([np.asarray(Image.fromarray(frame).resize(size)) for frame in frames])
    return f"data:image/gif;base64,{base64.b64encode(encode_gif(small, fps)).decode()}"


def draw_flow(videos: Sequence[Frames], labels: Sequence[str] = ()) -> Image.Image:
    """Draw each video as a row of frames overlaid with optical flow arrows.

    Args:
        videos: Videos of shape (F, H, W, 3), with at least two frames each.
        labels: One heading per video. If labels are given, the image also includes frame numbers
            and a legend. Without labels, the image is an RGBA grid with transparent gaps.
    """
    if not labels:
        rows = [draw_flow_row(frames, _select_frame_indices(len(frames) - 1)) for frames in videos]
        return _draw_transparent_grid(rows)
    indices = _select_frame_indices(len(videos[0]) - 1, _FIGURE_COLUMNS)
    rows = [draw_flow_row(frames, indices, _FIGURE_HEIGHT) for frames in videos]
    legend = _render_text("Arrows: optical flow to the next frame. Longer means faster.")
    return _compose_figure(rows, labels, indices, legend)


def draw_attention(
    frames: Frames,
    attention: Sequence[NDArray[np.float32]],
    labels: Sequence[str] = (),
    titles: Sequence[str] = (),
) -> Image.Image:
    """Draw each attention map as a heatmap over a row of video frames.

    Args:
        frames: The video, of shape (F, H, W, 3).
        attention: Attention maps of shape (F, h, w). Each row is normalized separately.
        labels: One heading per map. If labels are given, the image also includes frame numbers, the
            value range of each row and a color bar. Without labels, the image is an RGBA grid with
            transparent gaps.
        titles: Texts above a labeled figure, each of which is wrapped to the figure's width.
    """
    if not labels:
        indices = _select_frame_indices(len(frames))
        return _draw_transparent_grid(
            [draw_heatmap_row(frames, maps, indices) for maps in attention]
        )
    explained = select_explanation_frames(len(frames))  # so that `explain` shows these frames too
    indices = [explained[i] for i in _select_frame_indices(len(explained), _FIGURE_COLUMNS)]
    rows = [draw_heatmap_row(frames, maps, indices, _FIGURE_HEIGHT) for maps in attention]
    headings = [
        f"{label} (attention {format_range(maps)})"
        for label, maps in zip(labels, attention, strict=True)
    ]
    legend = draw_color_bar("Row minimum", "Row maximum", _FIGURE_FONT_SIZE)
    figure = _compose_figure(rows, headings, indices, legend)
    width = round(figure.width * _TITLE_SCALE)
    lines = [line for title in titles for line in wrap_label(title, width)]
    return make_image_grid([*([_render_text(line)] for line in lines), [figure]])


def draw_flow_row(
    frames: Frames, indices: Sequence[int], height: int = HEIGHT
) -> list[Image.Image]:
    """Draw each frame at `indices` with arrows that show the optical flow to the next frame.

    The last frame has no flow, so `indices` must exclude that frame. Arrow length grows with
    the displacement, but is clamped so that arrows stay visible and do not overlap.
    """
    images = []
    for index in indices:
        pair = frames[index : index + 2].astype(np.float32)
        first, second = rearrange(torch.from_numpy(pair), "f h w c -> f 1 c h w") / 127.5 - 1
        flow = estimate_flow(first, second)[0].numpy()  # (2, H, W), in pixels
        # Average only the pixels that change, so that a static background does not shorten arrows.
        changed = np.abs(pair[1] - pair[0]).max(axis=-1) > _MIN_COLOR_CHANGE
        images.append(_overlay_arrows(resize_to_height(frames[index], height), flow, changed))
    return images


def draw_heatmap_row(
    frames: Frames, maps: NDArray[np.float32], indices: Sequence[int], height: int = HEIGHT
) -> list[Image.Image]:
    """Overlay heatmaps (F, h, w) on the frames at `indices`.

    The maps are min-max normalized over all frames. A constant map is drawn dark.
    """
    span = float(np.ptp(maps))
    normalized = (maps - maps.min()) / span if span else np.zeros_like(maps)
    return [_overlay_heatmap(resize_to_height(frames[i], height), normalized[i]) for i in indices]


def format_range(maps: NDArray[np.float32]) -> str:
    """Format the minimum and maximum values of a heatmap for use in its label."""
    return f"{maps.min():.4f} to {maps.max():.4f}"


def draw_color_bar(low: str, high: str, font_size: int = 16) -> Image.Image:
    """Draw the heatmap color scale between the labels `low` and `high`."""
    left, right = _render_text(low, font_size), _render_text(high, font_size)
    gradient = np.tile(np.linspace(0, 1, 12 * font_size, dtype=np.float32), (font_size, 1))
    bar = Image.new("RGB", (gradient.shape[1], left.height), "white")
    bar.paste(_apply_colormap(gradient), (0, (left.height - font_size) // 2))
    return make_image_grid([[left, bar, right]])


def resize_to_height(frame: NDArray[np.uint8], height: int = HEIGHT) -> Image.Image:
    """Resize a frame (H, W, 3) to `height` pixels, keeping its aspect ratio."""
    width = max(1, round(height * frame.shape[1] / frame.shape[0]))
    return Image.fromarray(frame).resize((width, height))


def select_explanation_frames(num_frames: int) -> list[int]:
    """Return the indices of the frames that `explain` shows. The last frame has no optical flow."""
    return _select_frame_indices(max(1, num_frames - 1), EXPLANATION_COLUMNS)


def _select_frame_indices(num_frames: int, columns: int = COLUMNS) -> list[int]:
    return get_evenly_spaced_indices(num_frames, min(columns, num_frames))


def _draw_transparent_grid(rows: Sequence[Sequence[Image.Image]]) -> Image.Image:
    return make_image_grid(rows, GAP, "RGBA", "#0000")


def _compose_figure(
    rows: Sequence[Sequence[Image.Image]],
    headings: Sequence[str],
    indices: Sequence[int],
    legend: Image.Image,
) -> Image.Image:
    """Stack the rows, each under its heading, then add the frame numbers and the legend."""
    table: list[Sequence[Image.Image]] = []
    for heading, row in zip(headings, rows, strict=True):
        table += [[_render_text(heading)], row]
    width = rows[0][0].width
    table.append([_render_text(f"Frame {index}", width=width) for index in indices])
    return make_image_grid([*table, [legend]], GAP)


def _render_text(
    text: str, font_size: int = _FIGURE_FONT_SIZE, width: int | None = None
) -> Image.Image:
    """Render one line of text, centered on a white background."""
    font = ImageFont.load_default(font_size)
    width = width or math.ceil(font.getlength(text)) + font_size
    image = Image.new("RGB", (width, round(1.7 * font_size)), "white")
    ImageDraw.Draw(image).text((width / 2, image.height / 2), text, "black", font, "mm")
    return image


def _pool_flow(
    flow: NDArray[np.float32], changed: NDArray[np.bool_], cell: int
) -> Iterator[tuple[complex, complex]]:
    """Yield the center and mean displacement, as x + iy, of each grid cell that contains motion."""
    field = flow[0] + 1j * flow[1]
    height, width = field.shape
    for top in range(height % cell // 2, height - cell + 1, cell):
        for left in range(width % cell // 2, width - cell + 1, cell):
            window = np.s_[top : top + cell, left : left + cell]
            if changed[window].mean() < _MIN_CHANGED_FRACTION:
                continue
            displacement = complex(field[window][changed[window]].mean())
            if abs(displacement) > _MIN_DISPLACEMENT * height:
                yield complex(left + cell / 2, top + cell / 2), displacement


def _overlay_arrows(
    image: Image.Image, flow: NDArray[np.float32], changed: NDArray[np.bool_]
) -> Image.Image:
    """Draw the flow (2, H, W), given in pixels of the original frame, on the enlarged frame."""
    height, width = flow.shape[1:]
    cell = max(1, min(height, width) // _FLOW_CELLS)
    layer = Image.new("RGBA", (image.width * _SUPERSAMPLING, image.height * _SUPERSAMPLING))
    scale, draw = layer.height / height, ImageDraw.Draw(layer)
    shortest, longest = (cell * length for length in _ARROW_LENGTHS)
    for center, displacement in _pool_flow(flow, changed, cell):
        length = min(max(_ARROW_GAIN * abs(displacement), shortest), longest)
        vector = length * displacement / abs(displacement)
        _draw_arrow(draw, center * scale, vector * scale, cell * scale)
    layer = layer.reduce(_SUPERSAMPLING)
    image.paste(layer, mask=layer)
    return image


def _draw_arrow(draw: ImageDraw.ImageDraw, center: complex, vector: complex, cell: float) -> None:
    """Draw a solid arrow with a dark outline, so that it is visible on any background."""
    tip, head, shaft = abs(vector) / 2, 0.32 * cell, 0.055 * cell
    upper = [complex(-tip, shaft), complex(tip - head, shaft), complex(tip - head, 0.6 * head)]
    outline = [*upper, complex(tip), *(point.conjugate() for point in reversed(upper))]
    rotated = [center + point * vector / abs(vector) for point in outline]
    points = [(point.real, point.imag) for point in rotated]
    draw.line([*points, *points[:2]], "black", max(1, round(0.08 * cell)), joint="curve")
    draw.polygon(points, _ARROW_COLOR)


def _apply_colormap(values: NDArray[np.float32]) -> Image.Image:
    stops = np.linspace(0, 1, len(_COLORMAP))
    channels = [np.interp(values, stops, channel) for channel in _COLORMAP.T]
    return Image.fromarray(np.stack(channels, axis=-1).astype(np.uint8))


def _overlay_heatmap(image: Image.Image, values: NDArray[np.float32]) -> Image.Image:
    """Blend a heatmap of `values` (h, w) in [0, 1] over a grayscale copy of the frame."""
    upsampled = Image.fromarray(np.ascontiguousarray(values, np.float32)).resize(
        image.size, Image.Resampling.BICUBIC
    )
    heatmap = _apply_colormap(np.asarray(upsampled))
    return Image.blend(image.convert("L").convert("RGB"), heatmap, _HEATMAP_OPACITY)
