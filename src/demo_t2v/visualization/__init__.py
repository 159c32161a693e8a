"""Frame grids, optical flow and attention overlays. Start with `explanation.py`."""
