"""Procedurally rendered datasets that the built-in models are trained on.

General code uses them through `demo_t2v.synthetic.dataset`. Nothing in this package imports torch.
"""

from typing import Literal

DatasetName = Literal["sprites", "toys"]
"""Name of a synthetic dataset."""
