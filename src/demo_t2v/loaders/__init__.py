"""How models and adapters are stored, found and loaded."""
