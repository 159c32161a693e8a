"""Model lookup, download, memory planning and loading. Start with `resolve.py`."""
