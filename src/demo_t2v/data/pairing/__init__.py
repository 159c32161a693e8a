"""Pair videos with their captions or prompts, for training and evaluation.

Start with `layouts.py`, which lists the rules in order.
"""

from demo_t2v.data.pairing.errors import AmbiguityError
from demo_t2v.data.pairing.layouts import pair_videos
from demo_t2v.data.pairing.pairs import PairingOptions, PairingResult, VideoCaptionPair

__all__ = ["AmbiguityError", "PairingOptions", "PairingResult", "VideoCaptionPair", "pair_videos"]
