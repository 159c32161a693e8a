"""Benchmarks for models trained on the synthetic datasets. Start with `benchmark.py`."""
