"""Keep the transformers models that this package loads independent of the Hub's GPU kernels."""

from __future__ import annotations

import os
from typing import Any


def disable_hub_kernels(model: Any) -> None:
    """Make one model use PyTorch's own kernels, unless the user has set USE_HUB_KERNELS.

    By default, transformers 5.27 looks up kernels on the Hub whenever `train()` or `eval()` changes
    the mode of a model on a GPU, which fails offline.
    """
    if getattr(model, "use_kernels", False) and "USE_HUB_KERNELS" not in os.environ:
        model.use_kernels = False
