"""Side-by-side comparisons of results as tables and HTML, for `evaluate report`."""
