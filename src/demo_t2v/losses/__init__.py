"""DEMO's training losses and the optical flow that they use. Start with `objective.py`."""
