"""Import aliases and shims that keep code written for earlier releases working."""
