"""The errors of video-caption pairing."""

from __future__ import annotations

from demo_t2v.core.errors import ClipError


class AmbiguityError(ClipError):
    """Raised when videos can be matched to captions in more than one plausible way."""


class SeveralTablesError(AmbiguityError):
    """Raised when a folder contains several tables that could hold the captions."""


class CodePageError(AmbiguityError):
    """Raised when captions are not in a Unicode encoding, so that they must not be passed over."""


class MissingCaptionsError(ClipError):
    """Raised when clips have no caption, as opposed to captions that cannot be read."""
