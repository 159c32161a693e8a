"""Procedurally rendered datasets that the built-in models are trained on.

Other packages access the datasets through `demo_t2v.synthetic.dataset`. This package does not
import torch.
"""

from typing import Final, Literal, get_args

DatasetName = Literal["sprites", "toys"]
"""Name of a synthetic dataset."""
DATASET_NAMES: Final[tuple[DatasetName, ...]] = get_args(DatasetName)
DEFAULT_DATASET: Final[DatasetName] = "sprites"
"""The dataset to assume for a model whose training dataset cannot be inferred."""
