"""Video metrics. Start with `metric.py`."""
