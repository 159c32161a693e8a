"""The UNet, the text encoders and their layers. Start with `unet.py`."""
