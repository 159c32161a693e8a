"""torch.compile for the repeated blocks of a network."""

from __future__ import annotations

from typing import Any, Final

_RECOMPILE_LIMIT: Final = 64
"""Largest number of compiled versions of a block. Each width, side and size of a batch needs
one."""


def compile_blocks(network: Any) -> None:
    """Compile each repeated block of a diffusers network, for static shapes, at its first call.

    Blocks of one class share their code, so one compilation serves all blocks with equal shapes
    ("regional compilation" in the documents of torch and diffusers). Load adapters before. CUDA
    graphs are not used: the graph of a block would overwrite outputs that skip connections still
    need.
    """
    allow_many_shapes()
    network.compile_repeated_blocks(dynamic=False)


def allow_many_shapes() -> None:
    """Let torch compile a block for all of its shapes; by default it stops after 8 of them."""
    import torch._dynamo

    config: Any = torch._dynamo.config
    config.recompile_limit = max(config.recompile_limit, _RECOMPILE_LIMIT)
