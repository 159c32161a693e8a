"""Video generation, from prompts to output files. Start with `workload.py`."""
