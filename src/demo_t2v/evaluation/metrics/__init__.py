"""Video metrics, one per file. Start with `metric.py`."""
