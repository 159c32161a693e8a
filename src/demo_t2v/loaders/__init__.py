"""Storage formats and loading of model folders, LoRAs and motion tokens."""
