"""Procedurally rendered datasets that the built-in models are trained on.

Other packages access the datasets through `demo_t2v.synthetic.dataset`. This package does not
import torch.
"""

from typing import Literal

DatasetName = Literal["sprites", "toys"]
"""Name of a synthetic dataset."""
