"""Locate, inspect, fetch, load and save models, LoRAs and motion tokens."""
