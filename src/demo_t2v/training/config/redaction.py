"""Hide credentials in a config record, and recognize the hidden values when it is loaded again."""

from __future__ import annotations

import re
from typing import Any, Final

from demo_t2v.config.schema import flatten_keys
from demo_t2v.training.config.base import TrainConfig

REDACTED: Final = "REDACTED"
_SECRET_KEY: Final = re.compile(
    r"secret|passw|passphrase|credential|cookie|authorization|connection.?string|token$|^key$"
    r"|(^|[_-])(auth|pass|pwd|sas)$|(api|access|account|auth|private|hf|wandb).?key",
    re.IGNORECASE,
)
_SECRET_TEXT: Final = (
    re.compile(r"(\w\w://?)[^/\s]+(?=@)"),
    re.compile(r"(?i)([?&;][\w-]*(?:token|key|sig|signature|secret|password|credential)=)[^&;\s]+"),
    re.compile(r"(\bBearer |\bhf_(?=[A-Za-z0-9]{30}))[\w.~+/=-]+"),
)
"""Credentials in URLs and headers. The first group is the text before the credential."""


def redact(value: Any, is_secret: bool = False) -> Any:
    """Replace credentials, which the arguments of a custom dataset may contain."""
    if isinstance(value, dict):
        return {
            key: redact(inner, is_secret or bool(_SECRET_KEY.search(key)))
            for key, inner in value.items()
        }
    if isinstance(value, list):
        return [redact(inner, is_secret) for inner in value]
    if is_secret and value and value is not True:
        return REDACTED
    if isinstance(value, str):
        for pattern in _SECRET_TEXT:
            value = pattern.sub(rf"\1{REDACTED}", value)
    return value


def describe_redacted_datasets(config: TrainConfig) -> str:
    """Name the dataset arguments that `redact` has replaced and their overrides, or return ""."""
    datasets = config.model_dump(include={"train_dataset"}).get("train_dataset")
    is_list = isinstance(datasets, tuple)
    tree = {"train_dataset": dict(enumerate(datasets or ())) if is_list else datasets}
    keys = [key for key, value in flatten_keys(tree).items() if REDACTED in str(value)]
    if not keys:
        return ""
    overrides = " ".join(f"{key}=VALUE" for key in keys)
    if is_list:  # an override cannot address a list item
        overrides = "train_dataset=[...]"
    return (
        f"The config has the placeholder {REDACTED} in {', '.join(keys)}, because config records "
        f"omit values that may be credentials. Append `{overrides}` to pass the original values, "
        "or use the original config file."
    )
