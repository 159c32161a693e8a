"""Backward compatibility: import aliases, and shims that only older programs use."""
