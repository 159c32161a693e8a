"""Regional `torch.compile` for the repeated blocks of a model."""

from __future__ import annotations

from typing import Any, Final

_RECOMPILE_LIMIT: Final = 64
"""Maximum number of compilations per block. A block is recompiled for each new channel width,
resolution or batch size.
"""


def compile_blocks(network: Any) -> None:
    """Compile the repeated blocks of a diffusers model lazily, using static shapes.

    Blocks of the same class share code, so one compilation covers all blocks with the same shapes.
    Load LoRAs before calling this function. CUDA graphs are disabled because a block's graph would
    overwrite outputs that skip connections still need.
    """
    increase_recompile_limit()
    network.compile_repeated_blocks(dynamic=False)


def increase_recompile_limit() -> None:
    """Increase torch's recompilation limit (8 by default) so that every input shape is compiled."""
    import torch.compiler.config

    config: Any = torch.compiler.config
    config.recompile_limit = max(config.recompile_limit, _RECOMPILE_LIMIT)
