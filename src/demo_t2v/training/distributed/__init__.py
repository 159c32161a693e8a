"""Training engines for one process, DDP, FSDP2 and DeepSpeed. Start with `base.py`."""
