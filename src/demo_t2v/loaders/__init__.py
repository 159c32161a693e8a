"""What the pipelines need to locate, load, save and offload models, LoRAs and motion tokens."""
