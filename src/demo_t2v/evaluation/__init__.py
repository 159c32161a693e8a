"""Video scoring, benchmarks, statistics and reports. Start with `measurement.py`."""
