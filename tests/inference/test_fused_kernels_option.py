"""The `fused_kernels` option: its flags and the pipeline's switch."""

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.inference.model_loading import plan_and_load
from demo_t2v.inference.runner import Runner
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.resolve import resolve
from helpers import in_process


@pytest.fixture
def switches(monkeypatch):
    """Records each time that a pipeline's kernels are turned on (True) or off."""
    seen = []
    monkeypatch.setattr(DemoPipeline, "enable_fused_kernels", lambda _: seen.append(True))
    monkeypatch.setattr(DemoPipeline, "disable_fused_kernels", lambda _: seen.append(False))
    return seen


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("", DemoUNet.fused_kernels),  # the same default as in Python
        ("--no-fused-kernels", False),
        ("fused_kernels=false", False),
        ("--config off.yaml", False),
        ("--config off.yaml --fused-kernels", True),
    ],
)
def test_option_reaches_the_pipeline_and_regenerates_nothing(
    tmp_path, flat_folder, switches, words, expected
):
    (tmp_path / "off.yaml").write_text("fused_kernels: false", "utf-8")
    command = ("generate", "a car", "--model", flat_folder, "--steps", 1, "--frames", 1)
    assert in_process.run(tmp_path, *command, *words.split()).returncode == 0
    assert set(switches) == {expected}
    opposite = "--no-fused-kernels" if expected else "--fused-kernels"
    assert "0 generated, 1 already existed" in in_process.run(tmp_path, *command, opposite).stderr


def test_loaded_model_is_reused_with_the_other_setting(flat_folder, switches):
    model, loaded = resolve(str(flat_folder)), {}
    on = plan_and_load(model, InferenceConfig(fused_kernels=True), loaded=loaded)
    off = plan_and_load(model, InferenceConfig(fused_kernels=False), loaded=loaded)
    assert off.pipeline is on.pipeline
    Runner(on.pipeline, InferenceConfig(fused_kernels=True, compile=True))
    assert switches == [True, False, False]
