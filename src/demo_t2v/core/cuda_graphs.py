"""Replay a function's GPU work as a CUDA graph, which saves the time to launch each kernel."""

from __future__ import annotations

from typing import Final

MAX_GRAPH_POSITIONS: Final = 1 << 17
"""The most latent positions in a UNet pass that is captured, such as 8 clips of 16x32x32.

In a larger pass, the CPU launches kernels faster than the GPU runs them, so a graph would only take
memory.
"""
