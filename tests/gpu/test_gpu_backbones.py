"""Small Wan and LTX models give the CPU's videos with each offloading mode, GGUF and fp8."""

from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
from diffusers import (
    AutoencoderKLWan,
    LTXPipeline,
    LTXVideoTransformer3DModel,
    WanTransformer3DModel,
)
from safetensors.torch import save_file

from helpers.gpu_commands import read_frames
from helpers.tiny_video_models import ltx_components

pytestmark = pytest.mark.slow

MODELS = ("wan", "ltx", "ltx2")
WEIGHTS = ("plain", "gguf", "fp8-file", "fp8")
IN_CI = (("wan", "fp8-file"), ("ltx", "gguf"))


def save_model(name: str, folder: Path) -> type:
    """Save a small model, and return the class of its transformers."""
    if name == "ltx2":
        from diffusers import LTX2VideoTransformer3DModel

        from helpers.tiny_ltx2 import save_ltx2

        save_ltx2(folder)
        return LTX2VideoTransformer3DModel
    if name == "ltx":
        LTXPipeline(**ltx_components()).save_pretrained(folder)
        return LTXVideoTransformer3DModel
    from helpers.backbone_runs import save_wan

    save_wan(folder, experts=2)
    # The smallest decoder ends in a norm over one channel, which turns rounding errors into jumps.
    config = AutoencoderKLWan.load_config(folder / "vae") | {"base_dim": 16, "decoder_base_dim": 16}
    AutoencoderKLWan.from_config(config).save_pretrained(folder / "vae")
    return WanTransformer3DModel


def save_weights(weights: str, model: Path, transformer_class: type) -> list[object]:
    """Write each transformer as a single file if `weights` needs it, and return the options."""
    if weights in ("plain", "fp8"):
        return ["--fp8"] * (weights == "fp8")
    if find_spec("gguf") is None:
        pytest.skip('Needs gguf. Run `pip install -e ".[gguf]"`.')
    from helpers.community_files import quantize_fp8, save_gguf

    options: list[object] = []
    for folder in sorted(model.glob("transformer*")):
        state = transformer_class.from_pretrained(folder).state_dict()
        state = {key: weight.clone() for key, weight in state.items()}
        file = model.parent / f"{folder.name}.{'gguf' if weights == 'gguf' else 'safetensors'}"
        if weights == "gguf":
            save_gguf(file, state)
        else:
            save_file(quantize_fp8(state, "scale_weight")[0], file)
        options += [f"--{folder.name.replace('_', '-')}", file]
    return options


@pytest.mark.parametrize(
    ("name", "weights"),
    [
        pytest.param(
            name, weights, marks=[pytest.mark.extended_on_cpu] * ((name, weights) not in IN_CI)
        )
        for name in MODELS
        for weights in WEIGHTS
    ],
)
def test_videos_match_those_of_the_cpu(cli, gpu_cli, device, tmp_path, name, weights):
    model = tmp_path / "model"
    options = save_weights(weights, model, save_model(name, model))
    size, frames = (32, 9) if name == "wan" else (64, 17)
    options += ["--model", model, "--height", size, "--width", size, "--frames", frames]
    options += ["--steps", 4 if name == "wan" else 2]  # Wan's second expert runs the fourth step
    options += ["--motion", "0: walks left", "--motion", f"{frames // 2 + 1}: jumps"]
    offloads = ["model", "group"] + ["sequential"] * (weights != "gguf")
    if (device, weights) == ("cpu", "gguf"):  # the simulated GPU cannot hold GGUF tensors
        gpu_cli, offloads = cli, []

    def generate(run, out, *words):
        run("generate", "a red panda", *options, *words, "--format", "png", "--out", out)
        return read_frames(tmp_path / out)

    on_cpu = ("--device", "cpu", "--dtype", "float32")
    expected = generate(cli, "cpu", *on_cpu)
    seed_effect = np.abs(generate(cli, "seed", *on_cpu, "--seed", 1) - expected).mean()
    assert seed_effect > 1
    exact = generate(gpu_cli, "float32", "--dtype", "float32")
    default = generate(gpu_cli, "default")
    errors = {
        "float32": np.abs(exact - expected).mean() / seed_effect,
        "default": np.abs(default - expected).mean() / seed_effect,
    }
    for mode in offloads:
        offloaded = generate(gpu_cli, mode, "--offload", mode)
        errors[mode] = np.abs(offloaded - default).mean() / seed_effect
    limits = dict.fromkeys(errors, 0.05) | {"default": 0.25}
    assert [mode for mode in errors if not errors[mode] < limits[mode]] == [], errors
