"""Observe every Python process that has this folder on PYTHONPATH."""

import local_only  # noqa: F401 (this file hides the `sitecustomize` of the network guard)
import probe

probe.install()
