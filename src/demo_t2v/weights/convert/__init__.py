"""Weight conversion to and from the official format. Start with `importer.py`."""
