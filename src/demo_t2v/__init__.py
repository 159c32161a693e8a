"""Text-to-video generation with decomposed content and motion (DEMO, arXiv 2410.24219)."""

from demo_t2v._compat import finder as _finder
from demo_t2v.core import torch_builds as _torch_builds

_finder.install()
_torch_builds.disable_broken_torchvision()  # must precede any import of transformers
