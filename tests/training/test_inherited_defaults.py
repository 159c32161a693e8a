"""A fine-tuned model inherits the default call arguments of its base model."""

from pathlib import Path

from diffusers import DDPMScheduler

from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.training.tasks.pretrained import get_sampling_defaults
from helpers.tiny_adapter import adapter_training


def test_fine_tuned_model_keeps_the_window_stride(tmp_path: Path) -> None:
    config = adapter_training(BUILT_IN["tiny"], tmp_path, lora=None, num_inference_steps=7)
    defaults = get_sampling_defaults(config, DDPMScheduler())
    assert (defaults["window_stride"], defaults["num_inference_steps"]) == (16, 7)
