"""Text-to-video generation with decomposed content and motion (DEMO, arXiv 2410.24219)."""

from demo_t2v._compat import finder as _finder

_finder.install()
