"""Published layouts to this project's folders and back: the published files, diffusers' folders."""

import json
import os
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch
from diffusers import DDIMScheduler, UNet3DConditionModel
from safetensors.torch import load_file, save_file
from torch import Tensor
from transformers import CLIPTextModel

from demo_t2v.core.errors import UserError
from demo_t2v.loaders.model_folder import BUILT_IN, OWN_CLASSES, ModelError
from demo_t2v.model_zoo.convert.exporter import export
from demo_t2v.model_zoo.convert.files import read_torch_file
from demo_t2v.model_zoo.convert.importer import convert
from demo_t2v.model_zoo.convert.key_maps import autoencoder_from_original
from demo_t2v.model_zoo.convert.openclip import to_openclip
from demo_t2v.model_zoo.model import read_defaults
from demo_t2v.model_zoo.resolve import resolve
from demo_t2v.models.text import penultimate_states
from demo_t2v.pipeline import DemoPipeline
from helpers import in_process
from helpers.damage import spoil
from helpers.diffusers_folder import write_text_to_video_folder
from helpers.golden import relative_error
from helpers.program import assert_one_line
from helpers.published_layout import NEGATIVE_PROMPT, Files
from helpers.released_checkout import write_models

AUTOENCODER = "models/modelscopet2v/VQGAN_autoencoder.pth"
CLIP = "models/modelscopet2v/open_clip_pytorch_model.bin"


@pytest.fixture(scope="module", autouse=True)
def files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Files]:
    """The published files, in `models` of the current folder; conversions go to its `cache`."""
    folder = tmp_path_factory.mktemp("checkout")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        yield write_models(folder / "models")


@pytest.fixture(scope="module")
def converted() -> Path:
    """DEMO's folder, with the image tower of a training."""
    return resolve("models/demo", to_train=True).folder


@pytest.fixture(scope="module")
def loaded(converted: Path) -> DemoPipeline:
    pipeline = DemoPipeline.from_pretrained(converted, dtype=torch.float32)
    pipeline.set_progress_bar_config(disable=True)
    return pipeline


@pytest.fixture(scope="module")
def started() -> Path:
    """The base model as a DEMO to be trained."""
    return resolve("models/modelscopet2v", to_train=True).folder


def same(ours: dict[str, Tensor], theirs: dict[str, Tensor]) -> bool:
    return ours.keys() == theirs.keys() and all(torch.equal(ours[n], theirs[n]) for n in theirs)


def tensors(network: Path) -> dict[str, Tensor]:
    (file,) = network.glob("*.safetensors")
    return load_file(file)


def halves(network: torch.nn.Module) -> dict[str, Tensor]:
    return {name: tensor.half() for name, tensor in network.state_dict().items()}


def test_every_tensor_of_the_published_files_arrives(files: Files, loaded: DemoPipeline) -> None:
    """Those of the two trained networks come back, below."""
    vae = autoencoder_from_original(files["VQGAN_autoencoder.pth"], loaded.vae)
    assert same(halves(loaded.vae), vae)
    content = to_openclip(halves(loaded.content_encoder))
    assert same(content, {key: files["open_clip_pytorch_model.bin"][key] for key in content})


def test_it_makes_videos_and_has_the_published_defaults(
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
        index = json.loads((model / "model_index.json").read_text())
        assert index["_class_name"] == ["pipeline", "DemoPipeline"]
        assert index["unet"] == ["demo_unet", "DemoUNet"]
        for file in ("pipeline.py", "unet/demo_unet.py"):
            assert (model / file).read_text() == (converted / file).read_text()
    own = {"unet": "DemoUNet", "scheduler": "ModelScopeDDIMScheduler"}
    own["tokenizer"] = "OpenCLIPTokenizer"
    for name, kind in own.items():
        found = type(getattr(loaded, name))
        assert (found.__name__, found.__module__) == (kind, OWN_CLASSES[kind])


def test_a_base_model_becomes_a_demo_to_be_trained(files: Files, started: Path) -> None:
    assert read_defaults(started).negative_prompt == ""
    unet = tensors(started / "unet")
    copies = [name for name in unet if "motion_attentions." in name]
    assert len(copies) == 16 * len([n for n in copies if "down_blocks.0.motion_attentions.0" in n])
    for name in copies:
        assert torch.equal(unet[name], unet[name.replace("motion_attentions", "attentions")])
    assert same(tensors(started / "motion_encoder"), tensors(started / "content_encoder"))
    assert same(to_openclip(tensors(started / "clip")), files["open_clip_pytorch_model.bin"])
    prepared = json.loads((started / "clip/preprocessor_config.json").read_text())
    assert prepared["crop_size"] == {"height": 28, "width": 28}


def test_the_base_model_alone_and_back(files: Files, tmp_path: Path) -> None:
    base = Path("models/modelscopet2v/text2video_pytorch_model.pth").absolute()
    done = in_process.run(tmp_path, "convert", base, "model")
    assert (done.returncode, done.stdout) == (0, "model\n"), done.stderr
    assert not {"motion_encoder", "clip"} & set(os.listdir(tmp_path / "model"))
    done = in_process.run(tmp_path, "convert", "model", "back", "--published")
    assert done.returncode == 0, done.stderr
    (back,) = (tmp_path / "back").iterdir()
    assert same(read_torch_file(back), files[back.name])


def motion_encoder(files: Files) -> dict[str, Tensor]:
    """The tower with the head of the base, which training does not touch."""
    head = files["open_clip_pytorch_model.bin"]
    return files["motion_encoder.pth"] | {n: head[n] for n in ("text_projection", "logit_scale")}


def test_a_training_goes_back_to_the_published_files(
    files: Files, converted: Path, tmp_path: Path
) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "run/final").symlink_to(converted)
    clip = Path(CLIP).absolute()
    done = in_process.run(tmp_path, "convert", "run", "back", "--published", "--clip", clip)
    assert done.returncode == 0, done.stderr
    assert set(os.listdir(tmp_path / "back")) == {"demo.pth", "motion_encoder.pth"}
    assert torch.load(tmp_path / "back/demo.pth", weights_only=True).keys() == {"unet_state_dict"}
    assert same(read_torch_file(tmp_path / "back/demo.pth"), files["demo.pth"])
    assert same(read_torch_file(tmp_path / "back/motion_encoder.pth"), motion_encoder(files))


def test_a_checkpoint_goes_back_with_its_averaged_weights(
    files: Files,
    converted: Path,
    loaded: DemoPipeline,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """It holds what was trained; the rest is where the run began."""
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
    assert "a checkpoint does not state its noise schedule" in caplog.text
    originals = {"demo.pth": files["demo.pth"], "motion_encoder.pth": motion_encoder(files)}
    for (name, before), (ours, theirs) in zip(originals.items(), layers.items(), strict=True):
        trained = {f"{theirs}.{kind}": average[f"{ours}.{kind}"] for kind in ("weight", "bias")}
        expected = {key: tensor.float() for key, tensor in before.items()} | trained
        back = read_torch_file(tmp_path / "back" / name)
        assert same({key: tensor.float() for key, tensor in back.items()}, expected)
    with pytest.raises(ModelError, match=r"not have the published layout .* see --base$"):
        export(tmp_path / "run", tmp_path / "other", Path(CLIP))
    with pytest.raises(ModelError, match="--base is the model that the training started from"):
        export(tmp_path / "run", tmp_path / "other", Path(CLIP), tmp_path)


def test_other_noise_than_the_published_is_refused(converted: Path, tmp_path: Path) -> None:
    (tmp_path / "unet").mkdir()
    shutil.copytree(converted / "scheduler", tmp_path / "scheduler")
    settings = tmp_path / "scheduler/scheduler_config.json"
    settings.write_text(settings.read_text().replace("0.012", "0.04"))
    with pytest.raises(ModelError, match=r"beta_end is 0\.04, and the published code .* 0\.012"):
        export(tmp_path, tmp_path / "other", Path(CLIP))


@pytest.fixture(scope="module")
def diffusers_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("diffusers") / "theirs"
    write_text_to_video_folder(folder)
    return folder


@pytest.fixture
def theirs(diffusers_folder: Path, tmp_path: Path) -> Path:
    """A copy, to be changed."""
    return Path(shutil.copytree(diffusers_folder, tmp_path / "theirs"))


@torch.no_grad()
def test_a_folder_of_diffusers(theirs: Path, tmp_path: Path) -> None:
    convert(theirs, tmp_path / "ours")
    loaded = DemoPipeline.from_pretrained(tmp_path / "ours")
    assert loaded.motion_encoder is None
    unet = UNet3DConditionModel.from_pretrained(theirs / "unet")
    text = CLIPTextModel.from_pretrained(theirs / "text_encoder")
    noisy, states = torch.randn(2, 4, 3, 8, 8), torch.randn(2, 77, 24)
    expected = unet(noisy, torch.tensor([3, 700]), states).sample
    answer = loaded.unet(noisy, torch.tensor([3, 700]), states).sample
    assert relative_error(answer, expected) < 1e-4
    # Their encoder ends at the states that we read: after the last but one of our layers.
    ids = loaded.tokenizer(["a dog runs"], padding="max_length", return_tensors="pt").input_ids
    states = penultimate_states(loaded.content_encoder, ids)
    assert relative_error(states, text(input_ids=ids).last_hidden_state) < 1e-5
    assert same(loaded.vae.state_dict(), tensors(theirs / "vae"))


@pytest.mark.parametrize("end", ["bin", "fp16.bin", "safetensors", "fp16.safetensors"])
def test_a_folder_of_diffusers_in_each_format(theirs: Path, tmp_path: Path, end: str) -> None:
    """As text-to-video-ms-1.7b has them, with the old names of the autoencoder's attention."""
    weights = {part: tensors(theirs / part) for part in ("unet", "vae")}
    for file in [*theirs.glob("*/*.safetensors")]:
        state = load_file(file)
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
        assert same(tensors(tmp_path / "ours" / part), halves)


def missing(part: str) -> Callable[[Path], None]:
    return lambda folder: spoil(folder, part, lambda weights: weights.popitem())


def too_large(part: str, name: str, value: float) -> Callable[[Path], None]:
    return lambda folder: spoil(folder, part, lambda weights: weights[name].fill_(value))


def other_noise(folder: Path) -> None:
    settings = DDIMScheduler.load_config(folder / "scheduler")
    other = DDIMScheduler.from_config(settings, prediction_type="v_prediction")
    other.save_pretrained(folder / "scheduler")


@pytest.mark.parametrize(
    ("change", "line"),
    [
        (missing("vae"), "theirs/vae: 1 tensors are missing"),
        (missing("text_encoder"), "theirs/text_encoder: 1 tensors are missing"),
        (missing("unet"), "theirs/unet: these are not the network's tensors; 1 missing"),
        (other_noise, "scheduler_config.json: prediction_type is v_prediction"),
        (
            too_large("text_encoder", "final_layer_norm.bias", float("inf")),  # written last
            "text_encoder: final_layer_norm.bias has numbers that are not finite",
        ),
        (
            too_large("unet", "conv_in.bias", 1e5),
            "unet: conv_in.bias does not fit into float16; give --dtype float32",
        ),
    ],
)
def test_a_conversion_that_fails_leaves_nothing(
    theirs: Path, tmp_path: Path, change: Callable[[Path], None], line: str
) -> None:
    change(theirs)
    with pytest.raises(ModelError, match=re.escape(line)) as caught:
        convert(theirs, tmp_path / "model", "float16")
    assert "\n" not in str(caught.value)
    assert list(tmp_path.iterdir()) == [theirs]


@pytest.mark.parametrize(
    ("file", "content", "line"),
    [
        ("modelscopet2v/text2video_pytorch_model.pth", AUTOENCODER, "is no video denoiser"),
        ("modelscopet2v/VQGAN_autoencoder.pth", CLIP, "is no published autoencoder"),
        ("modelscopet2v/open_clip_pytorch_model.bin", AUTOENCODER, "is no file of OpenCLIP's"),
        ("demo/demo.pth", "models/demo/motion_encoder.pth", "is no video denoiser"),
        ("demo/motion_encoder.pth", AUTOENCODER, "these are not the network's tensors"),
    ],
)
def test_a_wrong_file_is_named(tmp_path: Path, file: str, content: str, line: str) -> None:
    shutil.copytree("models", tmp_path / "models")
    shutil.copy(content, tmp_path / "models" / file)
    folder = file.partition("/")[0]
    done = in_process.run(tmp_path, "generate", "a dog", "--model", f"models/{folder}")
    assert_one_line(done, 2, f"models/{file}: {line}")
    assert done.stderr.endswith("; delete it and run `bash models/download.sh`\n")
    (tmp_path / "models").rename(tmp_path / "weights")
    done = in_process.run(tmp_path, "convert", f"weights/{folder}", "model")
    assert_one_line(done, 2, f"weights/{file}: {line}")
    assert "; delete it and run `demo-t2v download" in done.stderr
    assert os.listdir(tmp_path) == ["weights"]


def test_a_gap_in_the_weights_is_noticed(files: Files, tmp_path: Path) -> None:
    """As in a download that was stopped and still has its full length."""
    shutil.copytree("models/modelscopet2v", tmp_path / "weights")
    damaged = tmp_path / "weights/VQGAN_autoencoder.pth"
    content = bytearray(damaged.read_bytes())
    tensor = files["VQGAN_autoencoder.pth"]["first_stage_model.decoder.conv_out.weight"]
    start = content.index(tensor.numpy().tobytes())
    content[start : start + 8] = bytes(8)
    damaged.write_bytes(content)
    done = in_process.run(tmp_path, "convert", "weights", "model")
    assert_one_line(done, 2, "weights/VQGAN_autoencoder.pth: is damaged (", " has changed); ")
    assert os.listdir(tmp_path) == ["weights"]


def test_files_in_a_wrong_order_are_to_stay() -> None:
    files = ("models/modelscopet2v/text2video_pytorch_model.pth", CLIP, AUTOENCODER)
    with pytest.raises(ModelError, match=r"; VQGAN_autoencoder\.pth belongs here$"):
        resolve(",".join(files))


def test_what_cannot_be_converted(converted: Path, diffusers_folder: Path, tmp_path: Path) -> None:
    (tmp_path / "old").mkdir()
    with pytest.raises(UserError, match="old: already exists"):
        convert(diffusers_folder, tmp_path / "old")
    demo = Path("models/demo").absolute()
    published = (converted, "new", "--published")
    (tmp_path / "old" / "final").symlink_to(converted)
    for words, line in (
        ((demo, "new", "--start-motion"), "is a DEMO already"),
        ((tmp_path, "new"), "holds neither published .pth files nor"),
        (("old", "new"), "old/final: is a model already; --published writes its .pth files"),
        (("none", "new"), "none: there is no such file or folder"),
        ((tmp_path, "old"), "old: already exists; give the name of a new folder"),
        ((tmp_path, "new", "--published"), "no pipeline's folder, no training run with a `final`"),
        ((*published, "--dtype", "float16"), "--dtype: cannot be combined with --published"),
        ((*published, "--start-motion"), "--start-motion: cannot be combined with --published"),
        ((*published, "--clip", tmp_path / "none"), "none: there is no such file"),
        (published, "motion_encoder.pth: holds logit_scale and text_projection too; give --clip"),
        ((demo, "new", "--clip", CLIP), "--clip: needs --published"),
    ):
        assert_one_line(in_process.run(tmp_path, "convert", *words), 2, line)
    assert [path.name for path in tmp_path.iterdir()] == ["old"]
