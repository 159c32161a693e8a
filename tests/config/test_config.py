"""Tests for config loading: precedence, value parsing and one-line error messages."""

import contextlib
import json
import re
from pathlib import Path
from typing import Any, ClassVar

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from demo_t2v.config import InferenceConfig, canonicalize_keys, load
from demo_t2v.config.inference import InferenceDatasetConfig, get_flag, get_inference_options
from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.evaluation.benchmark_config import BenchmarkConfig
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.recipe.config import Recipe

ROOT = Path(__file__).parents[2]


NESTED_ALIASES = "motion:\n  - &a0 [x, x]\n" + "".join(
    f"  - &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]\n" for n in range(1, 10)
)


def write(folder: Path, text: str) -> Path:
    file = folder / "run.yaml"
    file.write_text(text, encoding="utf-8")
    return file


def assert_mentions(error: BaseException, pattern: str) -> None:
    """Assert that an error is one line with the parts of `pattern`, where `*` is any wording."""
    (message,) = str(error).splitlines()
    assert re.search(".*".join(map(re.escape, pattern.split("*"))), message), message


def test_override_beats_option_beats_file(tmp_path: Path) -> None:
    file = write(tmp_path, "fps: 10\nbatch_size: 3\nddim_timesteps: 20\ninfer_dataset:\n")
    config = load(
        InferenceConfig,
        file,
        ["ddim_timesteps=40", "infer_dataset.csv_path=a.csv"],
        {"batch_size": 2, "num_inference_steps": 30, "infer_dataset.repeat_times": 5},
    )
    assert config.format == "mp4"  # the default
    assert config.fps == 10  # the file
    assert config.batch_size == 2  # the option
    assert config.num_inference_steps == 40  # the override
    assert config.infer_dataset.repeat_times == 5
    assert config.infer_dataset.csv_path == Path("a.csv")


@pytest.mark.parametrize(
    ("text", "given", "left"),
    [
        ("prompt: a car", "infer_dataset.csv_path=a.csv", {"infer_dataset"}),
        ("infer_dataset: {prompts: a.csv}", "prompt=a car", {"prompt", "infer_dataset"}),
        ("preset: fast", "steps=4", {"num_inference_steps"}),
        ("steps: 4\nscheduler: ddim\nfps: 9", "preset=fast", {"preset", "fps"}),
        ("motion-prompt: falls", "motion=rises", {"motion"}),
        ("motion: falls", "motion-prompt=rises", {"motion_prompt"}),
        ("motion: falls", "motion-prompt=null", {"motion", "motion_prompt"}),
    ],
)
def test_override_drops_mutually_exclusive_keys_from_file(
    tmp_path: Path, text: str, given: str, left: set[str]
) -> None:
    config = load(InferenceConfig, write(tmp_path, text), [given])
    assert config.model_fields_set == left
    assert config.prompt is None or config.infer_dataset.csv_path is None


def test_an_override_replaces_a_mutually_exclusive_key(tmp_path: Path) -> None:
    class Config(InferenceConfig):
        mutually_exclusive: ClassVar = {"fps": ("seed",), "seed": ("fps",)}

    assert load(Config, write(tmp_path, "fps: 9"), ["seed=1"]).model_fields_set == {"seed"}


def test_seed_minus_one_picks_a_random_seed(caplog: pytest.LogCaptureFixture) -> None:
    first, second = (load(InferenceConfig, None, ["seed=-1"]).seed for _ in range(2))
    assert first != second
    assert re.findall(r"\d+", " ".join(caplog.messages)) == [str(first), str(second)]
    assert {record.levelname for record in caplog.records} == {"INFO"}


def test_an_override_changes_one_of_two_yaml_aliases(tmp_path: Path) -> None:
    file = tmp_path / "clip.yaml"
    tower = "{text_config: &tower {hidden_size: 8}, vision_config: *tower}"
    file.write_text(f"task: clip\nlog_dir: a\nnum_steps: 1\nbatch_size: 1\nlr: 1\nmodel: {tower}\n")
    config = load(AnyTrainConfig, file, ["model.text_config.hidden_size=4"])
    sizes = {"text_config": {"hidden_size": 4}, "vision_config": {"hidden_size": 8}}
    assert config.model == sizes


def test_official_key_names_are_aliases(tmp_path: Path) -> None:
    file = write(
        tmp_path,
        "pretrained: mine\nddim_timesteps: 20\nguide_scale: 5\nmax_frames: 8\ndecoder_bs: 2\n"
        "inference_seed: 7\nresolution: [64, 96]\n",
    )
    # Overrides win regardless of which name they use.
    config = load(InferenceConfig, file, ["ddim_timesteps=40", "width=128"], {"num_frames": 4})
    expected = {"model": "mine", "num_inference_steps": 40, "guidance_scale": 5, "num_frames": 4}
    expected |= {"decode_chunk_size": 2, "seed": 7, "height": 64, "width": 128}
    assert config == InferenceConfig(**expected)
    assert InferenceConfig(pretrained="mine", resolution=(64, 96)).width == 96
    assert load(InferenceConfig, None, ["resolution=[64, 96]"]).width == 96


def test_values_are_case_insensitive_and_size_suffix_is_optional() -> None:
    words = ["format=MP4", "scheduler=DDIM", "dtype=BF16", "device=CPU", "max_memory=8G"]
    config = load(InferenceConfig, None, words)
    found = (config.format, config.scheduler, config.dtype, config.device, config.max_memory)
    assert found == ("mp4", "ddim", "bfloat16", "cpu", 8 * 10**9)


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("model: a\npretrained: a", "model and pretrained*only model"),
        ("resolution: [64, 64]\nheight: 64", "resolution and height"),
        ("guide_scal: 3", "unknown key guide_scal;*guide_scale?"),
        ("xyz: 3", "unknown key xyz;*prompt, infer_dataset.type, infer_dataset.csv"),
        ("infer_dataset: {csv: a}", "infer_dataset.csv;*infer_dataset.csv_path?"),
        ("fps: 0", "fps: *equal to 1 (got 0)"),
        ("format: avi", "format: *'mp4'*'png' (got avi)"),
        ("resolution: 64", "resolution*[height, width]*64"),
        ("resolution: [64, 4]", "resolution: *equal to 8 (got 4)"),
        ("- a\n- b", "`key: value`*list"),
        ("fps: [1\nformat: x", "line 2: Invalid YAML"),
        ("fps: yes", "fps: *number"),
        ("fps: '8'x", "Invalid YAML"),
        ("fps:", "fps: *number (got None)"),
        ("inference_seed: 9223372036854775808", "inference_seed: *9223372036854775808"),
        ("resolution: [64]", "resolution*[height, width]*[64]"),
        ("resolution: [8, 8, 8]", "resolution*[height, width]*[8, 8, 8]"),
        ("infer_dataset: no", "infer_dataset: *dictionary"),
        ("out: [a]", "out: *string (got ['a'])"),
        ("out: ''", "out: *empty (got '')"),
        ("infer_dataset: {csv_path: [a]}", "infer_dataset.csv_path: *path"),
        ("max_memory: lots", "max_memory: *8GB* (got lots)"),
        ("fps: 8\nout: a\nfps: 9", "line 3: *fps*twice"),
        ("infer_dataset:\n  type: csv\n  type: csv", "line 3: *type*twice"),
        ("no", "`key: value`*string"),
        ("infer_dataset: {repeat_times: 0}", "infer_dataset.repeat_times: *1 (got 0)"),
        ("guidance_interval: 0.6", "guidance_interval: *0.3-1"),
        ("content_guidance_interval: 0.6-0.3", "content_guidance_interval: *0.6-0.3"),
        ("bypass_guidance_interval: 0-2", "bypass_guidance_interval: *equal to 1"),
        (f"resolution: {'[' * 600}", "nested*100"),
        ("repeat: 2\ninfer_dataset: {repeat_times: 2}", "infer_dataset.repeat_times*twice"),
        ("model: a\nout: $GONE/b", "out: *$GONE"),
        ('out: "D:\\videos\\new"', "out: *single quotes"),
        ("out: |\n  a\n", r"contains backslashes (got 'a\n')"),
        (
            'fps: 8\nout: "D:\\users"',
            "line 2: Invalid YAML in column 11",
        ),
        ("prompt: a frog: it falls", "line 1: Invalid YAML in column 15"),
        ("fps: 8\nprompt: 'a frog's leg'", "line 2: Invalid YAML"),
        ("infer_dataset: {type:csv}", "line 1: *space*`type:csv`"),
        ("fps:\xa08\nout: a", "line 2: Invalid YAML"),
        ("motion: {0: rises, 4: }", "motion: *4*empty"),
        (
            f"negative_prompt: {'a' * 10_001}",
            "negative_prompt: *10000*(got aa",
        ),
        (f"motion: {'a' * 100_001}", "100,001*100,000"),
        ("motion: &a [x, *a]", "20,000 values"),
        (NESTED_ALIASES, "20,000 values"),
    ],
)
def test_invalid_file_gives_one_line_error(tmp_path: Path, text: str, line: str) -> None:
    file = write(tmp_path, text)
    with pytest.raises(ConfigError) as error:
        load(InferenceConfig, file)
    assert str(error.value).startswith(str(file))
    assert_mentions(error.value, line)


@pytest.mark.parametrize(
    ("text", "key", "value"),
    [
        ('{\n\t"prompt": "a frog",\n\t"fps": 9\n}', "fps", 9),  # as JSON
        ("prompt:\ta frog\t\nfps: \t9", "fps", 9),
        ("Prompt: a frog\nFPS: 9", "fps", 9),
        ("negative_prompt: None", "negative_prompt", None),
        ("offload: None", "offload", "none"),
        ("prompt: \u201ca frog\u201d", "prompt", "a frog"),
        ("seed: 1e5", "seed", 100_000),
        ("prompt: 1e5", "prompt", "1e5"),
    ],
)
def test_common_yaml_variants_are_accepted(tmp_path: Path, text: str, key: str, value: Any) -> None:
    assert getattr(load(InferenceConfig, write(tmp_path, text)), key) == value


def test_unreadable_files_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "zeros.yaml").write_bytes(b"\x00\x01\x02\xff")
    with pytest.raises(ConfigError, match=r"zeros\.yaml is not a text file"):
        load(InferenceConfig, tmp_path / "zeros.yaml")
    with pytest.raises(ConfigError, match=r"none\.yaml cannot be read \(No such file"):
        load(InferenceConfig, tmp_path / "none.yaml")


@pytest.mark.parametrize(
    ("overrides", "options", "line"),
    [
        (["fsp=3"], {}, "command line: unknown key fsp;*fps?"),
        (["stpes=3"], {}, "command line: unknown key stpes;*steps?"),
        (["steps=0"], {}, "command line: steps: *1 (got 0)"),
        (["repeat=100000000"], {}, "command line: repeat: *(got 100000000)"),
        (
            ["steps=4", "num_inference_steps=4"],
            {},
            "steps and num_inference_steps",
        ),
        (["max_frames=4", "num_frames=4"], {}, "max_frames and num_frames"),
        (["fps=0"], {}, "command line: fps: "),
        ([], {"fps": 0}, "command line: fps: "),
        (["resolution=[1,2]"], {}, "command line: resolution: "),
        (["fps=[1"], {}, "fps=[1: Invalid YAML"),
        (["resolution=[1: 2"], {}, "resolution=[1: 2: Invalid YAML"),
        (["out="], {}, "command line: out: *empty"),
        (["fps.a=1"], {}, "fps.a*mapping"),
        (["=1"], {}, "'=1'*key=value"),
    ],
)
def test_invalid_overrides_are_rejected(
    tmp_path: Path, overrides: list[str], options: dict[str, Any], line: str
) -> None:
    file = write(tmp_path, "fps: 8")
    with pytest.raises(ConfigError) as error:
        load(InferenceConfig, file, overrides, options)
    assert_mentions(error.value, line)


TEXTS = ["no", "off", "true", "null", "2026-11-28", "2024-02-30", "123", "1e3", "0x1F", "1:30"]


@pytest.mark.parametrize("typed", TEXTS)
def test_string_fields_keep_values_verbatim(tmp_path: Path, typed: str) -> None:
    quoted = f"'{typed}'" if typed == "null" else typed
    keys = ("out", "model", "negative_prompt", "motion_prompt")
    file = write(tmp_path, "".join(f"{key}: {quoted}\n" for key in keys))
    for config in (
        load(InferenceConfig, file),
        load(InferenceConfig, None, [f"{key}={quoted}" for key in keys]),
    ):
        assert [getattr(config, key) for key in keys] == [typed] * 4
    sources = [f"infer_dataset.csv_path={typed}", f"negative_prompt= {quoted} "]
    config = load(InferenceConfig, None, sources)
    if typed in ("no", "off", "null"):
        assert config.infer_dataset.csv_path is None
    else:
        assert config.infer_dataset.csv_path == Path(typed)
    assert config.negative_prompt == typed


@pytest.mark.parametrize(
    ("typed", "text"),
    [
        ("red #1 car: [fast]", "red #1 car: [fast]"),
        ("[a", "[a"),
        ("@ 50%", "@ 50%"),
        ("'a: b=c'", "a: b=c"),
        ("'tis ugly", "'tis ugly"),
        ('"ugly" or blurry', '"ugly" or blurry'),
        ('"null"', "null"),
        ("~", "~"),
        ("", ""),
    ],
)
def test_string_overrides_need_no_yaml_quoting(typed: str, text: str) -> None:
    for key in ("negative_prompt", "motion_prompt"):
        assert getattr(load(InferenceConfig, None, [f"{key}={typed}"]), key) == text


FRAGMENTS = (
    "1", "0", "-", ".5", "8GB", "yes", "no", "null", "~", ":", ": ", ",", "[", "]", "{", "}", "'",
    '"', " #", " ", "\n", "&a ", "*a", "!!int ", "!!bool ", "<<", "|", "%", "2024-02-30", "$A", "a",
)  # fmt: skip
values = st.lists(st.sampled_from(FRAGMENTS), max_size=8).map("".join) | st.text()
keys = st.sampled_from([*get_inference_options(), "resolution", "steps", "fps.a", "xyz", ""])


def try_load(kind: Any, file: Path | None, *words: str, **options: str) -> Any:
    """Load a config, or check that the error is a single line and return None."""
    try:
        return load(kind, file, words, options)
    except UserError as error:
        (_,) = str(error).splitlines()
        return None


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("configurations")


@given(key=keys, text=values)
def test_any_override_loads_or_fails_cleanly(folder: Path, key: str, text: str) -> None:
    """An accepted override must also round-trip through a YAML file."""
    if config := try_load(InferenceConfig, None, f"{key}={text}"):
        changes = config.model_dump(mode="json", exclude_defaults=True)
        assert load(InferenceConfig, write(folder, yaml.safe_dump(changes))) == config


@given(key=keys, text=values)
def test_any_file_loads_or_fails_cleanly(folder: Path, key: str, text: str) -> None:
    try_load(InferenceConfig, write(folder, f"{key}: {text}"))
    try_load(AnyTrainConfig, write(folder, text))


@given(key=keys, text=st.text(st.characters(exclude_categories=["C"]), min_size=1))
def test_flag_override_and_file_parse_strings_identically(
    folder: Path, key: str, text: str
) -> None:
    flag = try_load(InferenceConfig, None, **{key: text})
    assert try_load(InferenceConfig, write(folder, yaml.safe_dump({key: text}))) == flag
    assert try_load(InferenceConfig, None, f"{key}={json.dumps(text, ensure_ascii=False)}") == flag


DENOISER = """
task: denoiser
log_dir: 2026-11-28
num_steps: 1_000
batch_size: 1
lr: 1e-4
autoencoder: 1
clip: 2
"""
SPRITES = DENOISER + "train_dataset: {type: sprites}\n"


def test_scalars_are_converted_by_field_type(tmp_path: Path) -> None:
    text = (
        "mixed_precision: no\nwandb: no\ntensorboard: off\nstills: yes\nencode_text: 'off'\n"
        "preview_prompts: [no, 1]\nmodel: {motion: no, layers_per_block: 2, name: a}\n"
        "train_dataset:\n  type: custom\n  class: a:B\n"
        "  args: {1: on, day: 2024-02-30, q: 'no', deep: [{2: 0.5}]}\n"
    )
    config = load(AnyTrainConfig, write(tmp_path, DENOISER + text))
    expected = {
        "mixed_precision": "no", "wandb": None, "tensorboard": None, "stills": True,
        "encode_text": False, "preview_prompts": ("no", "1"), "log_dir": Path("2026-11-28"),
        "autoencoder": Path("1"), "num_steps": 1000, "lr": 1e-4,
        "model": {"motion": False, "layers_per_block": 2, "name": "a"},
    }  # fmt: skip
    assert config.model_dump(include=set(expected)) == expected
    args = {"1": True, "day": "2024-02-30", "q": "no", "deep": [{2: 0.5}]}
    assert config.train_dataset.args == args


@pytest.mark.parametrize("word", ["no", "off", "Off", "false", "none", "null", ""])
def test_off_values_disable_optional_fields(tmp_path: Path, word: str) -> None:
    keys = {"tensorboard": None, "wandb": None, "deepspeed_config": None, "base": None}
    lines = "".join(f"{key}: {word}\n" for key in keys)
    file = write(tmp_path, SPRITES + lines)
    assert load(AnyTrainConfig, file).model_dump(include=set(keys)) == keys
    file = write(tmp_path, SPRITES)
    overrides = [f"{key}={word}" for key in keys]
    assert load(AnyTrainConfig, file, overrides).model_dump(include=set(keys)) == keys
    assert load(InferenceConfig, None, [f"lora={word}"]).lora is None


def test_quoted_off_values_are_literal(tmp_path: Path) -> None:
    config = load(AnyTrainConfig, write(tmp_path, SPRITES + "tensorboard: 'off'\nwandb: \"no\"\n"))
    assert (config.tensorboard, config.wandb) == (Path("off"), "no")


def test_flag_names_work_as_config_keys(tmp_path: Path) -> None:
    for key in get_inference_options():
        for name in (get_flag(key)[2:], get_flag(key)[2:].replace("-", "_")):
            assert canonicalize_keys({name: 1}, InferenceConfig) == ({key: 1}, {key: name})
    text = "steps: 4\nframes: 8\nguidance: 5\nrepeat: 2\nprompts: a.csv\nprompt: a frog\n"
    config = load(InferenceConfig, write(tmp_path, text + "infer_dataset: {type: csv}\n"))
    assert (config.num_inference_steps, config.num_frames, config.guidance_scale) == (4, 8, 5)
    assert config.infer_dataset == InferenceDatasetConfig(csv_path=Path("a.csv"), repeat_times=2)
    assert config.prompt == "a frog"
    config = load(InferenceConfig, write(tmp_path, text), ["repeat=3", "prompts=b: c.csv"])
    assert config.infer_dataset == InferenceDatasetConfig(csv_path=Path("b: c.csv"), repeat_times=3)


def test_yaml_in_a_code_fence_is_accepted(tmp_path: Path) -> None:
    file = write(tmp_path, "Sure:\n\n```yaml\nfps: 9\n```\n\nEnjoy!")
    assert load(InferenceConfig, file).fps == 9
    file = write(tmp_path, "```\nfps: 9\nfsp: [\n```")
    with pytest.raises(ConfigError, match="line 4: Invalid YAML"):
        load(InferenceConfig, file)


def test_environment_variables_expand_in_paths(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATA", "/data")
    text = "out: $DATA/out\nprompts: ${DATA}/a.csv\nmodel: a$5\nmotion_prompt: $DATA\nprompt: ~/x"
    config = load(InferenceConfig, write(tmp_path, text))
    found = (config.out, config.model, config.motion_prompt, config.prompt)
    assert found == ("/data/out", "a$5", "$DATA", "~/x")
    assert config.infer_dataset.csv_path == Path("/data/a.csv")


@pytest.mark.parametrize("typed", ["clips/cash$money", r"clips\cash$money"])
def test_existing_paths_may_contain_dollars_and_backslashes(tmp_path: Path, typed: str) -> None:
    (tmp_path / "clips/cash$money").mkdir(parents=True)
    with contextlib.chdir(tmp_path):
        assert Path(load(InferenceConfig, None, [f"out={typed}"]).out) == Path("clips/cash$money")


def test_tilde_expands_in_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, "/home/ada")
    text = "out: ~/out\nlora: ~/lora\ninfer_dataset: {csv_path: ~/p.csv}\nmotion_prompt: ~/x"
    overrides = ["pretrained=~/model", "deepspeed_config=~/d.json", "negative_prompt=~/x"]
    config = load(InferenceConfig, write(tmp_path, text), overrides)
    expected = {key: f"/home/ada/{key}" for key in ("out", "lora", "model")}
    expected |= {"deepspeed_config": Path("/home/ada/d.json")}
    expected |= {"motion_prompt": "~/x", "negative_prompt": "~/x"}  # prompts are not expanded
    assert config.model_dump(include=set(expected)) == expected
    assert config.infer_dataset.csv_path == Path("/home/ada/p.csv")
    assert load(InferenceConfig, None, (), {"out": "~"}).out == "/home/ada"
    data = "train_dataset: {type: webvid, csv_path: ~/c, video_dir: ~/v}\nlatents: ~/latents\n"
    overrides = ["log_dir=~/log_dir", "base=~/base"]
    config = load(AnyTrainConfig, write(tmp_path, DENOISER + data), overrides)
    expected = {key: Path(f"/home/ada/{key}") for key in ("log_dir", "base", "latents")}
    assert config.model_dump(include=set(expected)) == expected
    assert config.train_dataset.csv_path == Path("/home/ada/c")
    assert config.train_dataset.video_dir == Path("/home/ada/v")


@pytest.mark.parametrize(
    ("text", "line"),
    [
        (DENOISER + "train_dataset: no", "train_dataset.type: *required"),
        (DENOISER + "train_dataset: []", "train_dataset: *at least 1"),
        (DENOISER + "train_dataset: [{type: sprites}, null]", "train_dataset.1: "),
        (
            DENOISER + "train_dataset: [{type: sprites, weight: 0}]",
            "train_dataset.0.weight: *than 0 (got 0)",
        ),
        (
            DENOISER + "train_dataset: {type: folder, folder: a, frame_bucket: [8]}",
            "unknown key train_dataset.frame_bucket;*train_dataset.frame_buckets?",
        ),
        (DENOISER + "train_dataset: {type: folder, folder: [3]}", "train_dataset.folder: *path"),
        (SPRITES + "model: 3", "model: *dictionary (got 3)"),
        ("task: clip\nlog_dir: a", "num_steps: *required"),
        (SPRITES + "preview_prompts: a", "preview_prompts: *[a, b]"),
        ("task: sleep", "'sleep'*'task'*'autoencoder'"),
    ],
    ids=lambda text: text[-40:],
)
def test_invalid_training_config_is_rejected(tmp_path: Path, text: str, line: str) -> None:
    with pytest.raises(ConfigError) as error:
        load(AnyTrainConfig, write(tmp_path, text))
    assert_mentions(error.value, line)


@pytest.mark.parametrize("file", sorted(ROOT.glob("configs/**/*.yaml")), ids=lambda f: f.stem)
def test_every_shipped_config_loads(file: Path) -> None:
    keys = yaml.safe_load(file.read_text(encoding="utf-8"))
    trains = "task" in keys or "train_dataset" in keys
    if file.parent.name == "evaluation":
        load(BenchmarkConfig, file)
    elif file.stem.startswith("recipe"):
        Recipe.read(file)
    else:
        load(AnyTrainConfig if trains else InferenceConfig, file)
