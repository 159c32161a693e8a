"""The tasks and training steps that only the built-in cartoon models use."""
