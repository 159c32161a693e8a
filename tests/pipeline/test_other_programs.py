"""`DemoPipeline` and the rest of the Python API inside another program."""

import pickle
import subprocess
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from peft import LoraConfig

from demo_t2v import DemoPipeline
from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.errors import is_out_of_memory
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.shards import ShardedClips
from demo_t2v.data.video import (
    ClipSamplingConfig,
    read_video,
    sample_clip,
    sample_video,
    write_video,
)
from demo_t2v.diffusion.caching import CacheConfig
from helpers import in_process
from helpers.program import ENVIRONMENT, PYTHON, TIMEOUT

WORKER = """
import pickle, sys, torch
torch.save(pickle.load(sys.stdin.buffer).encode_prompt("a car falls")[0].content, sys.argv[1])
"""


@pytest.fixture
def pipe(flat_folder):
    return DemoPipeline.from_pretrained(str(flat_folder))


def test_unpickled_pipeline_encodes_prompts_in_another_process(pipe, tmp_path):
    command = [PYTHON, "-c", WORKER, tmp_path / "states.pt"]
    subprocess.run(command, input=pickle.dumps(pipe), env=ENVIRONMENT, timeout=TIMEOUT, check=True)
    expected = pipe.encode_prompt("a car falls")[0].content
    torch.testing.assert_close(torch.load(tmp_path / "states.pt", weights_only=True), expected)


def test_unet_can_be_compiled_as_a_whole(pipe):
    def denoise():
        generator = torch.Generator().manual_seed(0)
        return pipe("a car falls", generator=generator, output_type="latent").frames

    expected = denoise()
    pipe.unet = torch.compile(pipe.unet, backend="eager")
    with torch.compiler.set_stance("force_eager"):  # test only the wrapper, as tracing is slow
        assert torch.equal(denoise(), expected)


def test_decoder_gets_gradients_if_only_the_decoder_is_in_training_mode(pipe):
    pipe.vae.decoder.train()
    pipe.decode_latents(torch.randn(1, 4, 2, 4, 4)).mean().backward()
    assert pipe.vae.decoder.conv_out.weight.grad.any()


def test_new_adapter_of_the_vae_gets_gradients_until_eval(pipe):
    latents = torch.randn(1, 4, 2, 4, 4)
    pipe.vae.add_adapter(LoraConfig(r=2, target_modules=["conv1"]))
    pipe.decode_latents(latents).mean().backward()
    assert any(p.grad.any() for name, p in pipe.vae.decoder.named_parameters() if "lora_B" in name)
    pipe.vae.eval()
    assert not pipe.decode_latents(latents).requires_grad


@pytest.mark.parametrize("name", ["steps", "num_steps"])
def test_step_count_under_another_name_gets_the_right_advice(tiny_pipeline, name):
    with pytest.raises(TypeError, match="use `num_inference_steps` instead"):
        tiny_pipeline("a car", **{name: 2})


@pytest.mark.parametrize("error", [RuntimeError, KeyboardInterrupt])
def test_failed_callback_leaves_the_pipeline_unchanged(tiny_folder, error):
    def generate(**options):
        options |= {"generator": torch.Generator().manual_seed(0), "output_type": "latent"}
        return pipe("a car falls", num_inference_steps=2, num_frames=2, **options).frames

    pipe = DemoPipeline.from_pretrained(tiny_folder)
    pipe.enable_cache(CacheConfig("deep"))
    expected = generate()
    with pytest.raises(error):
        generate(callback_on_step_end=Mock(side_effect=error), motion_prompt="a fish")
    with ThreadPoolExecutor(1) as pool:
        assert torch.equal(pool.submit(generate).result(), expected)


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("Invalid buffer size: 9.00 GiB", True),
        ("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`", True),
        ("CUDA error: CUBLAS_STATUS_INVALID_VALUE", False),
    ],
)
def test_failed_allocations_of_mps_and_cublas_count_as_out_of_memory(message, expected):
    assert is_out_of_memory(RuntimeError(message)) == expected


def test_paths_can_be_strings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_video(np.zeros((8, 32, 32, 3), np.uint8), "dog.mp4")
    size = {"frames": 2, "resolution": 16}
    assert len(read_video("dog.mp4")[0]) == 8
    assert len(sample_video("dog.mp4", ClipSamplingConfig(**size), None)) == 2
    assert len(sample_clip("dog.mp4", ClipSamplingConfig(**size), None)[0]) == 2
    (tmp_path / "a.csv").write_text("videoid,name\ndog,a dog runs\n", encoding="utf-8")
    assert VideoClips("a.csv", ".", **size).clip(0, 0).caption == "a dog runs"
    in_process.run(tmp_path, "data", "shards", "--csv", "a.csv", "--videos", ".", "--out", "shards")
    assert next(iter(ShardedClips("shards", **size))).caption == "a dog runs"
    (tmp_path / "a.yaml").write_text("seed: 3", encoding="utf-8")
    assert load(InferenceConfig, "a.yaml").seed == 3
