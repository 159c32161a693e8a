"""Generation with the built-in cartoon models: choosing one, and keeping within its limits."""
