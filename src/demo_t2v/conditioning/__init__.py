"""Prompt parsing, motion timelines, blends and speed control. Start with `motion_text.py`."""
