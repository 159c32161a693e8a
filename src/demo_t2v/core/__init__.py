"""Errors, file I/O, devices and process handling for all packages. Start with `errors.py`."""
