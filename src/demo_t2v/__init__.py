"""Text-to-video generation with decomposed content and motion (DEMO, arXiv 2410.24219)."""

from demo_t2v._compat import finder as _finder

_finder.install()  # modules imported before this call would not get their aliases

from demo_t2v.core import torch_builds as _torch_builds  # noqa: E402

_torch_builds.disable_broken_torchvision()  # must precede any import of transformers
