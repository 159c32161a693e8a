"""The `sprites` dataset of moving objects, and its classifier. Start with `dataset.py`."""
