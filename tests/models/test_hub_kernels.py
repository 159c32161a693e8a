"""The models that this package loads do not look up kernels on the Hub."""

import pytest
from transformers import CLIPTextModel

from demo_t2v.loaders.components import load_component
from demo_t2v.pipeline import DemoPipeline


@pytest.mark.parametrize("requested", [False, True])
def test_hub_kernels_are_off_unless_requested(flat_folder, monkeypatch, requested):
    # Give every version of transformers the default of 5.27.
    monkeypatch.setattr(CLIPTextModel, "use_kernels", True)
    monkeypatch.setattr(CLIPTextModel, "set_use_kernels", lambda *_, **__: None)
    monkeypatch.setenv("USE_HUB_KERNELS", "YES")
    if not requested:
        monkeypatch.delenv("USE_HUB_KERNELS")
    folder = flat_folder / "content_encoder"
    own = CLIPTextModel.from_pretrained(folder)
    pipeline = DemoPipeline.from_pretrained(flat_folder, content_encoder=own)
    assert own.use_kernels
    assert pipeline.motion_encoder.use_kernels == requested
    assert load_component(CLIPTextModel, folder).use_kernels == requested
