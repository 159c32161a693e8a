"""Code that the benchmark scripts share, and that the package does not need."""
