"""The Gradio web UI and its server. Start with `page.py`."""
