"""Reading and writing videos, and pairing them with captions. Start with `clips/video_clips.py`."""
