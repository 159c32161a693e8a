"""Typed configs loaded from YAML files and `key=value` overrides."""

from demo_t2v.config.field_types import parse_size
from demo_t2v.config.inference import InferenceConfig, InferenceDatasetConfig, SchedulerName
from demo_t2v.config.loader import load, read_json
from demo_t2v.config.schema import Aliases, Option, StrictConfig, canonicalize_keys

__all__ = [
    "Aliases",
    "InferenceConfig",
    "InferenceDatasetConfig",
    "Option",
    "SchedulerName",
    "StrictConfig",
    "canonicalize_keys",
    "load",
    "parse_size",
    "read_json",
]
