"""Tests for the warning that the inference script drops the official config."""

import shlex

import pytest

from demo_t2v.core.messages import warn_once
from launch import split


@pytest.mark.parametrize(
    ("args", "count"),
    [
        ("'a dog runs'", 1),
        ("--prompts a.csv", 1),
        ("infer_dataset.csv_path=a.csv --out videos", 1),
        ("infer_dataset.csv_path=a.csv", 0),
        ("--out videos", 0),
        ("--prompts a.csv --model tiny", 0),
        ("--prompts a.csv model=tiny", 0),
        ("--prompts a.csv pretrained=a.pth", 0),
        ("--prompts a.csv --cfg mine.yaml", 0),
    ],
)
def test_dropping_the_config_warns_unless_a_model_is_named(caplog, args, count):
    warn_once.cache_clear()
    split(["generate", "official.yaml", "--", *shlex.split(args)])
    assert caplog.text.count("`--config official.yaml`") == count
