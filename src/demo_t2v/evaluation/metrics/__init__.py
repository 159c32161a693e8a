"""Video metrics. Start with `metric.py`."""

from typing import Final

FVD_NAME: Final = "FVD"
MOTION_SIMILARITY: Final = "motion similarity"
"""The metric's name. It is defined here so that reports can use it without importing torch."""
AMONG_REFERENCES: Final = "among references"
"""The key of `Estimate.extra` that holds the references' own motion similarity."""
