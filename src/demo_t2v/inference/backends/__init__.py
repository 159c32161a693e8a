"""Generation in several processes, with a launcher, DeepSpeed or Ray. Start with `processes.py`."""
