"""Motion prompts for the Wan and LTX pipelines of diffusers. Start with `motion_prompts.py`."""
