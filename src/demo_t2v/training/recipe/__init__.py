"""Training recipes: several stages that run in order and produce a complete model."""
