"""Resolve, build and convert models, and plan their memory. Start with `resolve.py`."""
