"""Utilities shared by the test modules."""
