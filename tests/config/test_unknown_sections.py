"""Tests that an error names the unknown section of a config."""

import pytest

from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.errors import ConfigError
from demo_t2v.training.config import AnyTrainConfig
from helpers.program import ROOT


@pytest.mark.parametrize("section", ["{enable: false}", "{inner: {enable: false}}", "[1]"])
@pytest.mark.parametrize("name", ["t2v_train_deepspeed", "t2v_inference_deepspeed", "train"])
def test_unknown_section_is_named(tmp_path, monkeypatch, name, section):
    monkeypatch.chdir(ROOT)
    text = (ROOT / f"configs/{name}.yaml").read_text("utf-8")
    (file := tmp_path / "config.yaml").write_text(f"{text}\nmy_method: {section}\n", "utf-8")
    with pytest.raises(ConfigError, match="unknown key my_method;"):
        load(AnyTrainConfig if "train" in name else InferenceConfig, file)
