"""Read LoRA files, match them to a model, and keep their effect consistent."""
