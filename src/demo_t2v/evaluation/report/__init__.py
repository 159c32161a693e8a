"""The command `evaluate report`: results side by side, as tables and as a page."""
