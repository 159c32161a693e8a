"""Fixtures that shorten the evaluation of tiny models."""

from helpers.quick_models import cached_loading  # noqa: F401
