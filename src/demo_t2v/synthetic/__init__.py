"""The drawn worlds that the built-in models learn from."""

from typing import Literal

World = Literal["sprites", "toys"]
