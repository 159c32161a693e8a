"""Adapt English prompts to the captions of the built-in models. Start with `substitution.py`."""
