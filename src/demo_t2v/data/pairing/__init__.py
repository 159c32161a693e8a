"""Pair videos with their captions or prompts, for training and evaluation."""

from demo_t2v.data.pairing.layouts import pair_videos
from demo_t2v.data.pairing.pairs import AmbiguityError, Pair, Pairing, PairingOptions

__all__ = ["AmbiguityError", "Pair", "Pairing", "PairingOptions", "pair_videos"]
