"""Convert HDR frames, such as phone recordings, to SDR.

The PQ and HLG transfer functions follow ITU-R BT.2100. Reference white (203 nits, BT.2408) maps to
SDR white, and anything brighter is clipped.
"""

from __future__ import annotations

from functools import cache
from typing import Final

import numpy as np
from numpy.typing import NDArray

PQ: Final = 16
HLG: Final = 18
"""FFmpeg's IDs for the PQ and HLG transfer functions."""
_REFERENCE_WHITE: Final = 203
_LUMINANCE: Final = np.array([0.2627, 0.6780, 0.0593], np.float32)
_TO_BT709: Final = np.array(
    [[1.6605, -0.5876, -0.0728], [-0.1246, 1.1329, -0.0083], [-0.0182, -0.1006, 1.1187]], np.float32
)
"""Matrix that converts BT.2020 primaries to BT.709, with one row per output channel."""
_STEPS: Final = 4095


def to_sdr(frame: NDArray[np.uint8], curve: int) -> NDArray[np.uint8]:
    """Convert a PQ or HLG RGB frame (H, W, 3) to sRGB. Other frames are returned unchanged."""
    if curve not in (PQ, HLG):
        return frame
    light = _build_linear_lut(curve)[frame]
    if curve == HLG:  # scene light to display light (OOTF)
        light = light * np.power(light @ _LUMINANCE, 0.2)[..., None] * (1000 / _REFERENCE_WHITE)
    steps = np.clip(light @ _TO_BT709.T, 0, 1) * _STEPS
    srgb: NDArray[np.uint8] = _build_srgb_lut()[np.rint(steps).astype(np.uint16)]
    return srgb


@cache
def _build_linear_lut(curve: int) -> NDArray[np.float32]:
    """Build a 256-entry lookup table from signal values to linear light.

    The result is scene-referred for HLG, and relative to reference white for PQ.
    """
    value = np.linspace(0, 1, 256)
    if curve == HLG:
        light = np.where(
            value < 0.5, value**2 / 3, (np.exp((value - 0.55991073) / 0.17883277) + 0.28466892) / 12
        )
    else:
        root = value ** (32 / 2523)
        light = np.maximum(root - 0.8359375, 0) / (18.8515625 - 18.6875 * root)
        light = light ** (16384 / 2610) * 10_000 / _REFERENCE_WHITE
    return light.astype(np.float32)


@cache
def _build_srgb_lut() -> NDArray[np.uint8]:
    """Build a lookup table from quantized linear light to 8-bit sRGB."""
    light = np.linspace(0, 1, _STEPS + 1)
    value = np.where(light < 0.0031308, 12.92 * light, 1.055 * light ** (1 / 2.4) - 0.055)
    rounded: NDArray[np.uint8] = np.rint(255 * value).astype(np.uint8)
    return rounded
