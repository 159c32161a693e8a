"""The `toys` dataset of animated characters, and its classifier. Start with `dataset.py`."""
