"""Converting official checkpoints and diffusers folders to model folders, and back."""

import json
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch
from diffusers import DDIMScheduler, UNet3DConditionModel
from safetensors.torch import load_file, save_file
from torch import Tensor
from transformers import CLIPTextModel

from demo_t2v.core.errors import ModelError, UserError
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.components import CUSTOM_CLASSES
from demo_t2v.models.text import encode_penultimate_hidden_states
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.convert.exporter import export
from demo_t2v.weights.convert.files import read_torch_file
from demo_t2v.weights.convert.importer import convert
from demo_t2v.weights.convert.key_maps import convert_vae_from_official
from demo_t2v.weights.convert.openclip import convert_to_openclip
from demo_t2v.weights.model import read_defaults
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.damage import spoil
from helpers.diffusers_folder import write_text_to_video_folder
from helpers.golden import relative_error
from helpers.program import assert_one_line
from helpers.published_layout import NEGATIVE_PROMPT, Files
from helpers.released_checkout import write_models
from helpers.systems import link_or_copy, path_pattern

AUTOENCODER = "models/modelscopet2v/VQGAN_autoencoder.pth"
CLIP = "models/modelscopet2v/open_clip_pytorch_model.bin"


@pytest.fixture(scope="module", autouse=True)
def files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Files]:
    """Write the official files to `models` in the working directory, with a local cache."""
    folder = tmp_path_factory.mktemp("checkout")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        yield write_models(folder / "models")


@pytest.fixture(scope="module")
def converted() -> Path:
    """The converted DEMO folder, including the image tower for training."""
    return resolve("models/demo", to_train=True).folder


@pytest.fixture(scope="module")
def loaded(converted: Path) -> DemoPipeline:
    pipeline = DemoPipeline.from_pretrained(converted, dtype=torch.float32)
    pipeline.set_progress_bar_config(disable=True)
    return pipeline


@pytest.fixture(scope="module")
def started() -> Path:
    """The base model converted to an untrained DEMO model."""
    return resolve("models/modelscopet2v", to_train=True).folder


def equal_state_dicts(actual: dict[str, Tensor], reference: dict[str, Tensor]) -> bool:
    return actual.keys() == reference.keys() and all(
        torch.equal(actual[n], reference[n]) for n in reference
    )


def tensors(network: Path) -> dict[str, Tensor]:
    (file,) = network.glob("*.safetensors")
    return load_file(file, backend="pread")


def halves(network: torch.nn.Module) -> dict[str, Tensor]:
    return {name: tensor.half() for name, tensor in network.state_dict().items()}


def test_vae_and_content_encoder_match_the_official_files(
    files: Files, loaded: DemoPipeline
) -> None:
    """The UNet and motion encoder are covered by the round-trip tests below."""
    vae = convert_vae_from_official(files["VQGAN_autoencoder.pth"], loaded.vae)
    assert equal_state_dicts(halves(loaded.vae), vae)
    content = convert_to_openclip(halves(loaded.content_encoder))
    assert equal_state_dicts(
        content, {key: files["open_clip_pytorch_model.bin"][key] for key in content}
    )


def test_converted_model_generates_with_the_official_defaults(
    converted: Path, loaded: DemoPipeline
) -> None:
    defaults = read_defaults(converted)
    assert (defaults.steps, defaults.guidance) == (50, 9.0)
    assert defaults.negative_prompt == NEGATIVE_PROMPT
    assert (defaults.frames, defaults.side) == (16, 256)
    size = {"num_frames": 2, "height": 64, "width": 64, "num_inference_steps": 1}
    video = loaded("a dog runs", **size, generator=torch.Generator().manual_seed(0)).frames
    assert video.shape == (1, 2, 64, 64, 3)
    assert video.std() > 0


def test_diffusers_finds_the_classes_of_a_converted_model(
    converted: Path, loaded: DemoPipeline
) -> None:
    for model in (converted, BUILT_IN["sprites"], BUILT_IN["sprites-base"]):
        index = json.loads((model / "model_index.json").read_text("utf-8"))
        assert index["_class_name"] == ["pipeline", "DemoPipeline"]
        assert index["unet"] == ["demo_unet", "DemoUNet"]
        for file in ("pipeline.py", "unet/demo_unet.py"):
            assert (model / file).read_text("utf-8") == (converted / file).read_text("utf-8")
    own = {"unet": "DemoUNet", "scheduler": "ModelScopeDDIMScheduler"}
    own["tokenizer"] = "OpenCLIPTokenizer"
    for name, kind in own.items():
        found = type(getattr(loaded, name))
        assert (found.__name__, found.__module__) == (kind, CUSTOM_CLASSES[kind])


@pytest.mark.slow
def test_start_motion_copies_the_content_branch(files: Files, started: Path) -> None:
    assert read_defaults(started).negative_prompt == ""
    unet = tensors(started / "unet")
    copies = [name for name in unet if "motion_attentions." in name]
    assert len(copies) == 16 * len([n for n in copies if "down_blocks.0.motion_attentions.0" in n])
    for name in copies:
        assert torch.equal(unet[name], unet[name.replace("motion_attentions", "attentions")])
    assert equal_state_dicts(
        tensors(started / "motion_encoder"), tensors(started / "content_encoder")
    )
    assert equal_state_dicts(
        convert_to_openclip(tensors(started / "clip")), files["open_clip_pytorch_model.bin"]
    )
    prepared = json.loads((started / "clip/preprocessor_config.json").read_text("utf-8"))
    assert prepared["crop_size"] == {"height": 28, "width": 28}


def test_base_model_round_trips(files: Files, tmp_path: Path) -> None:
    base = Path("models/modelscopet2v/text2video_pytorch_model.pth").absolute()
    done = in_process.run(tmp_path, "convert", base, "model")
    assert (done.returncode, done.stdout) == (0, "model\n"), done.stderr
    assert not {"motion_encoder", "clip"} & set(os.listdir(tmp_path / "model"))
    done = in_process.run(tmp_path, "convert", "model", "back", "--official")
    assert done.returncode == 0, done.stderr
    (back,) = (tmp_path / "back").iterdir()
    assert equal_state_dicts(read_torch_file(back), files[back.name])


def motion_encoder(files: Files) -> dict[str, Tensor]:
    """Return the motion encoder with the base model's head, which training does not change."""
    head = files["open_clip_pytorch_model.bin"]
    return files["motion_encoder.pth"] | {n: head[n] for n in ("text_projection", "logit_scale")}


def test_training_run_exports_to_official_files(
    files: Files, converted: Path, tmp_path: Path
) -> None:
    (tmp_path / "run").mkdir()
    link_or_copy(tmp_path / "run/final", converted)
    clip = Path(CLIP).absolute()
    done = in_process.run(tmp_path, "convert", "run", "back", "--official", "--clip", clip)
    assert done.returncode == 0, done.stderr
    assert set(os.listdir(tmp_path / "back")) == {"demo.pth", "motion_encoder.pth"}
    assert torch.load(tmp_path / "back/demo.pth", weights_only=True).keys() == {"unet_state_dict"}
    assert equal_state_dicts(read_torch_file(tmp_path / "back/demo.pth"), files["demo.pth"])
    assert equal_state_dicts(
        read_torch_file(tmp_path / "back/motion_encoder.pth"), motion_encoder(files)
    )


def test_checkpoint_exports_its_ema_weights(
    files: Files,
    converted: Path,
    loaded: DemoPipeline,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A checkpoint holds only the trained weights; the rest comes from the base model."""
    layers = {"unet.conv_out": "out.2", "motion_encoder.final_layer_norm": "ln_final"}
    weights = {
        f"{part}.{name}": tensor
        for part in ("unet", "motion_encoder")
        for name, tensor in getattr(loaded, part).state_dict().items()
        if f"{part}.{name}".rpartition(".")[0] in layers
    }
    average = {name: torch.randn_like(tensor) for name, tensor in weights.items()}
    (tmp_path / "run").mkdir()
    (tmp_path / "run/state.json").touch()
    save_file(weights, tmp_path / "run/weights.safetensors")
    save_file(average, tmp_path / "run/average.safetensors")
    export(tmp_path / "run", tmp_path / "back", Path(CLIP), converted)
    assert "noise schedule" in caplog.text
    originals = {"demo.pth": files["demo.pth"], "motion_encoder.pth": motion_encoder(files)}
    for (name, before), (actual, reference) in zip(originals.items(), layers.items(), strict=True):
        trained = {
            f"{reference}.{kind}": average[f"{actual}.{kind}"] for kind in ("weight", "bias")
        }
        expected = {key: tensor.float() for key, tensor in before.items()} | trained
        back = read_torch_file(tmp_path / "back" / name)
        assert equal_state_dicts({key: tensor.float() for key, tensor in back.items()}, expected)
    with pytest.raises(ModelError, match=r"official architecture.*--base"):
        export(tmp_path / "run", tmp_path / "other", Path(CLIP))
    with pytest.raises(ModelError, match="Set --base"):
        export(tmp_path / "run", tmp_path / "other", Path(CLIP), tmp_path)


def test_export_rejects_other_noise_schedules(converted: Path, tmp_path: Path) -> None:
    (tmp_path / "unet").mkdir()
    shutil.copytree(converted / "scheduler", tmp_path / "scheduler")
    settings = tmp_path / "scheduler/scheduler_config.json"
    settings.write_text(settings.read_text("utf-8").replace("0.012", "0.04"))
    with pytest.raises(ModelError, match=r"beta_end is 0\.04, but the official code .* 0\.012"):
        export(tmp_path, tmp_path / "other", Path(CLIP))


@pytest.fixture(scope="module")
def diffusers_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("diffusers") / "theirs"
    write_text_to_video_folder(folder)
    return folder


@pytest.fixture
def reference(diffusers_folder: Path, tmp_path: Path) -> Path:
    """A copy of the diffusers folder that tests may modify."""
    return Path(shutil.copytree(diffusers_folder, tmp_path / "theirs"))


@torch.no_grad()
def test_converted_diffusers_folder_matches_diffusers(
    diffusers_folder: Path, tmp_path: Path
) -> None:
    convert(diffusers_folder, tmp_path / "ours")
    loaded = DemoPipeline.from_pretrained(tmp_path / "ours")
    assert loaded.motion_encoder is None
    unet = UNet3DConditionModel.from_pretrained(diffusers_folder / "unet")
    text = CLIPTextModel.from_pretrained(diffusers_folder / "text_encoder")
    noisy, states = torch.randn(2, 4, 3, 6, 8), torch.randn(2, 77, 24)
    expected = unet(noisy, torch.tensor([3, 700]), states).sample
    answer = loaded.unet(noisy, torch.tensor([3, 700]), states).sample
    assert relative_error(answer, expected) < 1e-4
    # The diffusers encoder's last layer is our penultimate layer.
    ids = loaded.tokenizer(["a dog runs"], padding="max_length", return_tensors="pt").input_ids
    states = encode_penultimate_hidden_states(loaded.content_encoder, ids)
    assert relative_error(states, text(input_ids=ids).last_hidden_state) < 1e-5
    assert equal_state_dicts(loaded.vae.state_dict(), tensors(diffusers_folder / "vae"))


def test_start_motion_and_dtype_apply_together(diffusers_folder: Path, tmp_path: Path) -> None:
    convert(diffusers_folder, tmp_path / "ours", "float16", start_motion=True)
    base = tensors(diffusers_folder / "unet")
    unet = tensors(tmp_path / "ours/unet")
    assert len(unet) == len(base) + sum(".attentions." in name for name in base)
    for name, tensor in unet.items():
        assert torch.equal(tensor, base[name.replace("motion_attentions", "attentions")].half())


@pytest.mark.slow
@pytest.mark.parametrize("end", ["bin", "fp16.bin", "safetensors", "fp16.safetensors"])
def test_diffusers_folder_converts_from_every_weight_format(
    reference: Path, tmp_path: Path, end: str
) -> None:
    """Mirror text-to-video-ms-1.7b, including its legacy VAE attention keys."""
    weights = {part: tensors(reference / part) for part in ("unet", "vae")}
    for file in [*reference.glob("*/*.safetensors")]:
        state = load_file(file, backend="pread")
        file.unlink()
        stem = file.stem
        if file.parent.name == "vae":
            old = {"to_q": "query", "to_k": "key", "to_v": "value", "to_out.0": "proj_attn"}
            for now, then in old.items():
                state = {name.replace(f".{now}.", f".{then}."): w for name, w in state.items()}
        if file.parent.name == "text_encoder":
            state["text_model.embeddings.position_ids"] = torch.arange(77)[None]
            stem = "pytorch_model" if end.endswith("bin") else stem
        if end.startswith("fp16"):
            state = {name: w.half() if w.is_floating_point() else w for name, w in state.items()}
        write = torch.save if end.endswith("bin") else save_file
        write(state, file.with_name(f"{stem}.{end}"))
    done = in_process.run(tmp_path, "convert", "theirs", "ours", "--dtype", "float16")
    assert done.returncode == 0, done.stderr
    for part, expected in weights.items():
        halves = {name: tensor.half() for name, tensor in expected.items()}
        assert equal_state_dicts(tensors(tmp_path / "ours" / part), halves)


def missing(part: str) -> Callable[[Path], None]:
    return lambda folder: spoil(folder, part, lambda weights: weights.popitem())


def too_large(part: str, name: str, value: float) -> Callable[[Path], None]:
    return lambda folder: spoil(folder, part, lambda weights: weights[name].fill_(value))


def other_noise(folder: Path) -> None:
    settings = DDIMScheduler.load_config(folder / "scheduler")
    other = DDIMScheduler.from_config(settings, prediction_type="v_prediction")
    other.save_pretrained(folder / "scheduler")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "line"),
    [
        (missing("vae"), "theirs/vae: 1 tensors are missing"),
        (missing("text_encoder"), "theirs/text_encoder: 1 tensors are missing"),
        (missing("unet"), "theirs/unet ... 1 missing"),
        (other_noise, "scheduler_config.json: prediction_type is v_prediction"),
        (
            too_large("text_encoder", "final_layer_norm.bias", float("inf")),  # written last
            "text_encoder: final_layer_norm.bias ... NaN",
        ),
        (
            too_large("unet", "conv_in.bias", 1e5),
            "unet: conv_in.bias ... --dtype float32",
        ),
    ],
)
def test_failed_conversion_leaves_no_files(
    reference: Path, tmp_path: Path, change: Callable[[Path], None], line: str
) -> None:
    change(reference)
    with pytest.raises(
        ModelError, match=".*".join(map(path_pattern, line.split(" ... ")))
    ) as caught:
        convert(reference, tmp_path / "model", "float16")
    assert "\n" not in str(caught.value)
    assert list(tmp_path.iterdir()) == [reference]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "content", "line"),
    [
        (
            "modelscopet2v/text2video_pytorch_model.pth",
            AUTOENCODER,
            "video UNet",
        ),
        ("modelscopet2v/VQGAN_autoencoder.pth", CLIP, "VAE"),
        (
            "modelscopet2v/open_clip_pytorch_model.bin",
            AUTOENCODER,
            "OpenCLIP",
        ),
        (
            "demo/demo.pth",
            "models/demo/motion_encoder.pth",
            "video UNet",
        ),
        ("demo/motion_encoder.pth", AUTOENCODER, "do not match"),
    ],
)
def test_error_names_the_wrong_file(tmp_path: Path, file: str, content: str, line: str) -> None:
    shutil.copytree("models", tmp_path / "models")
    shutil.copy(content, tmp_path / "models" / file)
    folder = file.partition("/")[0]
    done = in_process.run(tmp_path, "generate", "a dog", "--model", f"models/{folder}")
    assert_one_line(done, 2, f"models/{file}: ", line, "`demo-t2v download base demo --to models`")
    (tmp_path / "models").rename(tmp_path / "weights")
    done = in_process.run(tmp_path, "convert", f"weights/{folder}", "model")
    assert_one_line(done, 2, f"weights/{file}: ", line, "rename", "`demo-t2v download")
    assert os.listdir(tmp_path) == ["weights"]


@pytest.mark.slow
def test_zeroed_bytes_in_the_weights_are_detected(files: Files, tmp_path: Path) -> None:
    """Simulate an interrupted download that already has its full length."""
    shutil.copytree("models/modelscopet2v", tmp_path / "weights")
    damaged = tmp_path / "weights/VQGAN_autoencoder.pth"
    content = bytearray(damaged.read_bytes())
    tensor = files["VQGAN_autoencoder.pth"]["first_stage_model.decoder.conv_out.weight"]
    start = content.index(tensor.numpy().tobytes())
    content[start : start + 8] = bytes(8)
    damaged.write_bytes(content)
    done = in_process.run(tmp_path, "convert", "weights", "model")
    assert_one_line(done, 2, "weights/VQGAN_autoencoder.pth is corrupt (checksum mismatch", "). ")
    assert os.listdir(tmp_path) == ["weights"]


def test_misordered_files_are_not_reported_as_corrupt() -> None:
    files = ("models/modelscopet2v/text2video_pytorch_model.pth", CLIP, AUTOENCODER)
    with pytest.raises(ModelError, match=r"VQGAN_autoencoder\.pth.*position[^.]*\.$"):
        resolve(",".join(files))


def test_invalid_convert_arguments_are_rejected(
    converted: Path, diffusers_folder: Path, tmp_path: Path
) -> None:
    (tmp_path / "old").mkdir()
    with pytest.raises(UserError, match="old already exists"):
        convert(diffusers_folder, tmp_path / "old")
    demo = Path("models/demo").absolute()
    published = (converted, "new", "--official")
    link_or_copy(tmp_path / "old" / "final", converted)
    for words, line in (
        ((demo, "new", "--start-motion"), "already ... motion branch"),
        ((tmp_path, "new"), f"{tmp_path} ... neither ... .pth"),
        (("old", "new"), "old/final ... --official"),
        (("none", "new"), "none ... not exist"),
        ((tmp_path, "old"), "old already exists"),
        ((tmp_path, "new", "--official"), f"{tmp_path} ... not a model folder"),
        ((*published, "--dtype", "float16"), "--dtype ... --official"),
        ((*published, "--start-motion"), "--start-motion ... --official"),
        ((*published, "--clip", tmp_path / "none"), "none does not exist"),
        (published, "logit_scale ... text_projection"),
        ((demo, "new", "--clip", CLIP), "--clip requires --official"),
    ):
        assert_one_line(in_process.run(tmp_path, "convert", *words), 2, *line.split(" ... "))
    assert [path.name for path in tmp_path.iterdir()] == ["old"]


@pytest.mark.slow
def test_export_refuses_a_fine_tuned_text_encoder(converted: Path, tmp_path: Path) -> None:
    model = shutil.copytree(converted, tmp_path / "model", copy_function=os.link)
    weights = {name: 1.5 * w for name, w in tensors(model / "content_encoder").items()}
    (model / "content_encoder/model.safetensors").unlink()
    save_file(weights, model / "content_encoder/model.safetensors")
    with pytest.raises(ModelError, match="text encoder"):
        export(model, tmp_path / "back", Path(CLIP))
    assert not (tmp_path / "back").exists()
