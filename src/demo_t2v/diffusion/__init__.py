"""The denoising loop, guidance, schedulers and noise. Start with `sampling.py`."""
