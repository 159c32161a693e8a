"""The backbone records and the errors for unknown pipeline classes."""

from types import SimpleNamespace

import pytest

from demo_t2v import motion_pipelines
from demo_t2v.backbones.activations import ComponentInfo
from demo_t2v.backbones.specs import (
    DEMO,
    SPECS,
    WAN,
    BackboneSpec,
    get_frame_rate,
    get_spec_for_components,
    get_spec_for_pipeline,
)
from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ModelError
from demo_t2v.pipeline import DemoPipeline, DemoVideoPipeline
from demo_t2v.weights.model import ModelInfo, get_model_info
from helpers.tiny_video_models import wan_components


@pytest.mark.parametrize("spec", SPECS.values(), ids=SPECS)
def test_spec_names_existing_classes_and_options(spec: BackboneSpec) -> None:
    assert set(spec.unsupported_options) <= InferenceConfig.model_fields.keys()
    assert {spec.denoiser, *spec.float32_components} <= set(spec.networks)
    if spec.motion_pipeline is not None:
        pipeline_class = getattr(motion_pipelines, spec.motion_pipeline)
        assert pipeline_class.diffusers_class == spec.pipeline_class


def test_loaded_pipelines_have_a_spec(tiny_pipeline: DemoPipeline) -> None:
    assert get_model_info(DemoVideoPipeline(**tiny_pipeline.components)).spec is DEMO
    assert get_model_info(motion_pipelines.WanMotionPipeline(**wan_components())).spec is WAN


def test_unknown_class_never_falls_back_to_another_backbone() -> None:
    index = {"_class_name": "WanVACEPipeline"}
    transformer = ComponentInfo("transformer", "CogVideoXTransformer3DModel", 1, 1, {})
    for lookup in (
        lambda: ModelInfo(index, {}, {}).defaults,
        lambda: ModelInfo(index, {}, {}).frames_per_latent,
        lambda: get_frame_rate(index),
        lambda: get_spec_for_pipeline(SimpleNamespace(unet=None)),
    ):
        with pytest.raises(ModelError, match="unsupported pipeline class"):
            lookup()
    with pytest.raises(
        ModelError, match=r"none of the model.s components \(CogVideoX.* supported denoiser"
    ):
        get_spec_for_components({"transformer": transformer})
