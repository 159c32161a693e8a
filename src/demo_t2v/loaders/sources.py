"""Locate a model or a weight file by name, without importing torch.

`locate` is the first of the three steps from a name to a model. `weights.resolve` has the rest.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any, Final, Literal
from urllib.parse import unquote

from demo_t2v.config.official import suggest_clone
from demo_t2v.core.errors import ModelError, UserError
from demo_t2v.core.messages import quote_value, warn_once
from demo_t2v.core.path_checks import check_path_accessible, describe_broken_link, path_exists
from demo_t2v.core.run_folder import LORA_WEIGHTS, MODEL_INDEX, RunFolder
from demo_t2v.core.weight_files import check_weight_file
from demo_t2v.loaders.built_in import BUILT_IN, DEFAULT_MODEL, get_built_in_folder
from demo_t2v.loaders.lora_names import list_peft_config_paths
from demo_t2v.loaders.readers import read_json_object
from demo_t2v.loaders.training_runs import (
    check_run_output_exists,
    find_latest_file,
    is_training_output,
)
from demo_t2v.loaders.upgrades import upgrade_model_name

if TYPE_CHECKING:
    from demo_t2v.core.hub import Repository

OFFICIAL_REPOSITORIES: Final = ("ali-vilab/modelscope-damo-text-to-video-synthesis", "Ryan-PR/DEMO")
"""The Hub repositories of the official weights: the base model and DEMO."""
HUB_ID: Final = re.compile(
    r"(?!(models|datasets|spaces|runs|outputs)/)[\w-][\w.-]*/[\w-][\w.-]*", re.ASCII
)
"""Matches the form of a Hub ID. The excluded prefixes are reserved, or are our own folders."""
_HUB_FILE: Final = re.compile(rf"(?P<repository>{HUB_ID.pattern})(/(?P<file>.+))?", re.ASCII)
_HUB_URL: Final = re.compile(
    r"https://(huggingface|hf)\.co/(?P<repository>[^/]+/[^/]+)/(blob|resolve)/(?P<revision>[^/]+)/"
    r"(?P<file>[^?]+)(\?.*)?"
)
_WEIGHT_SUFFIXES: Final = (".safetensors", ".gguf", ".bin", ".pt", ".pth", ".ckpt")

_WAN_NAME: Final = re.compile(
    r"Wan2\.1-(T2V-1\.3B|T2V-14B|I2V-14B-(480|720)P)|Wan2\.2-(T2V-A14B|I2V-A14B|TI2V-5B)"
)
_WAN_VAES: Final = {"Wan2.1_VAE.pth", "Wan2.2_VAE.pth"}
_WAN_EXPERTS: Final = ("high_noise_model", "low_noise_model")
_WAN_2_1_WIDTHS: Final = {1536: "1.3B", 5120: "14B"}


@dataclass(frozen=True)
class Source:
    """Where a model's files are."""

    name: str
    kind: Literal["folder", "hub", "run", "lora", "official"]
    """A model folder, a Hub repository, a training run or checkpoint, a LoRA that stands for its
    base model with the LoRA merged in, or files in the official format."""
    path: Path


def locate(name: str) -> Source:
    """Find out what a model name refers to, without using the network.

    A local model takes precedence over a built-in model or a Hub repository of the same name.

    Raises:
        ModelError: If the name refers to no model.
    """
    path = get_built_in_folder(name) or Path(name)
    if name in BUILT_IN and path != BUILT_IN[name]:
        warn_once(f"Using the local folder {name}. To use the built-in model, rename the folder.")
    check_path_accessible(path / MODEL_INDEX)
    if name and (path / MODEL_INDEX).is_file():
        return Source(name, "folder", path)
    if name and is_training_output(path):
        return Source(name, "run", path)
    if name and any((each / LORA_WEIGHTS).is_file() for each in (path, RunFolder(path).final)):
        return Source(name, "lora", path)
    check_run_output_exists(path)
    check_local_layout(name, path)
    if is_official_checkpoint(name):
        return Source(name, "official", path)
    if is_hub_id(name):
        return Source(name, "hub", path)
    accepted = (
        f"a built-in model such as `{DEFAULT_MODEL}`, a folder with model_index.json, or a Hub "
        "repository (org/name)"
    )
    problem, hint = "was not found", f"Use {accepted}."
    if path.parent == Path("models"):  # the weights folder of the official code
        hint = f"Run `demo-t2v download base demo --to models`, or use {accepted}."
    if (renamed := upgrade_model_name(name)) != name:
        hint = f"Use its current name, `{renamed}`."
    hint = suggest_clone(path) or hint
    if link := describe_broken_link(path):
        problem = f"cannot be read: {link}"
    elif name and RunFolder(path).metrics.is_file():
        problem = "is a training run without a checkpoint"
        hint = "Wait for its first checkpoint, or stop the run with Ctrl-C to save one."
    elif name and path.is_dir():
        problem = "is a folder without model_index.json"
        if any(path.glob("*.safetensors")) and not (path / "config.json").exists():
            hint += " For a LoRA, use `demo-t2v generate PROMPT --model BASE --lora FOLDER`."
    elif HUB_ID.fullmatch(name):
        hint = f"Check its spelling. If it is a Hub ID, rename the local folder {path.parent}."
    raise ModelError(f"The model {quote_value(name)} {problem}. {hint}")


def is_hub_id(name: str) -> bool:
    """Return True if `name` may be requested from the Hub, unlike a mistyped local path."""
    if not HUB_ID.fullmatch(name) or path_exists(Path(name)):
        return False
    if not Path(name).parent.is_dir():
        return True
    from demo_t2v.core.hub import find_cached_snapshot

    return find_cached_snapshot(name, {}) is not None


def is_official_checkpoint(name: str) -> bool:
    """Return True if `name` refers to official checkpoint files, locally or on the Hub."""
    path = Path(name)
    if path.suffix == ".pth" or (path.suffix == ".bin" and "," in name):
        return True
    if name and path.is_dir():
        return any(any(path.glob(pattern)) for pattern in ("*.pth", "*/*.pth", "open_clip_*.bin"))
    return name in OFFICIAL_REPOSITORIES


def find_file(
    source: str | Path,
    what: str,
    names: Sequence[str] = (),
    suffixes: tuple[str, ...] = (),
    *,
    error: type[UserError] = ModelError,
    subfolder: str | None = None,
    accept: Callable[[Path], bool] = Path.is_file,
    **options: Any,
) -> Path:
    """Return the local path of a weight file, downloading only that file if it is on the Hub.

    Args:
        source: A file, a folder, a training run, a Hub repository, `org/name/FILE` or a Hub URL.
        what: The kind of file, for error messages, such as "LoRA".
        names: The standard file names in a folder or repository, in order of preference.
        suffixes: If none of `names` exists, the only file with such an extension is used.
        error: The exception class to raise.
        subfolder: The subfolder that contains the file.
        accept: Tests whether a local file with one of the `suffixes` is of the right kind.
        **options: Passed to `core.hub.download`.

    Raises:
        UserError: An instance of `error`, if the file is missing, truncated or ambiguous.
        ConnectionError: If the Hub is unreachable and the file is not cached.
    """
    path, inside = Path(source), PurePosixPath(subfolder or "")
    check_path_accessible(path)
    folders = f"a folder that contains {names[0]}, " if names else ""
    missing = error(
        f"Could not find the {what} {path}. Use a file, {folders}or a file on the Hub "
        "(org/name/FILE)."
    )

    def select(files: Collection[str], others: Iterable[str]) -> str | None:
        if standard := [str(inside / name) for name in names if str(inside / name) in files]:
            return standard[0]
        candidates = (f for f in others if PurePosixPath(f).is_relative_to(inside))
        found = sorted(f for f in candidates if f.endswith(suffixes) and "/._" not in f"/{f}")
        if len(found) > 1:
            raise error(
                f"{path.as_posix()} contains {len(found)} weight files. Specify which one to load, "
                f"such as {path.as_posix()}/{found[0]}."
            )
        return found[0] if found else None

    file: Path | None = path if path.is_file() else None
    if path.is_dir():
        standard = [str(inside / name) for name in names if (path / inside / name).is_file()]
        others = (f for f in (path / inside).glob("*") if f.suffix in suffixes and accept(f))
        name = select(standard, (str(inside / other.name) for other in others))
        file = path / name if name else find_latest_file(RunFolder.at(path), names)
    elif file is None and (run := RunFolder.containing(path)) and run.path.is_dir():
        if latest := find_latest_file(run, names):
            raise error(
                f"Could not find the {what} {path}. This run's latest is in {latest.parent}."
            )
    elif file is None and (match := _match_hub_file(str(source))):
        try:
            file = _download_file(match, select, options)
        except ModelError as problem:
            raise error(str(problem)) from None
    if file is None:
        raise missing
    if not names and not file.name.endswith(suffixes):
        raise error(f"{file}: The {what} must be a {' or '.join(suffixes)} file.")
    check_weight_file(file, error)
    return file


def _match_hub_file(source: str) -> re.Match[str] | None:
    if match := _HUB_URL.fullmatch(source):
        return match
    match = _HUB_FILE.fullmatch(source.replace("\\", "/"))
    if match is None or match["repository"].endswith(_WEIGHT_SUFFIXES):
        return None
    names_file = not match["file"] or match["file"].endswith(_WEIGHT_SUFFIXES)
    return match if names_file and is_hub_id(match["repository"]) else None


def _download_file(
    match: re.Match[str],
    select: Callable[[Collection[str], Iterable[str]], str | None],
    options: dict[str, Any],
) -> Path | None:
    """Download the named or selected file and its peft config, or return None if there is none."""
    from demo_t2v.core.hub import GatedRepositoryError, RepositoryError, download

    named = unquote(match["file"] or "")
    chosen: list[str] = []

    def choose_from(files: Collection[str]) -> str | None:
        if not named:
            return select(files, files)
        return named if named in files else None

    def choose(repository: Repository) -> list[str]:
        if (file := choose_from(repository.files)) is None:
            raise RepositoryError
        chosen.append(file)
        configs = map(str, list_peft_config_paths(PurePosixPath(file)))
        return [file, *(config for config in configs if config in repository.files)]

    def find_cached(folder: Path) -> str | None:
        files = filter(Path.is_file, folder.rglob("*"))
        return choose_from([file.relative_to(folder).as_posix() for file in files])

    def is_complete(folder: Path) -> bool:
        with suppress(UserError):  # several files are cached
            return find_cached(folder) is not None
        return False

    if revision := match.groupdict().get("revision"):
        options = {"revision": revision, **options}
    try:
        folder = download(match["repository"], choose, is_complete, **options)
    except GatedRepositoryError as gated:
        raise ModelError(str(gated)) from None
    except RepositoryError:
        return None
    is_downloaded = chosen and (folder / chosen[0]).is_file()
    return folder / (chosen[0] if is_downloaded else str(find_cached(folder)))


def check_local_layout(name: str, path: Path) -> None:
    """Raise ModelError if `path` is a transformer file or a Wan folder in the original layout."""
    if path.is_file() and path.suffix in (".gguf", ".safetensors"):
        raise ModelError(
            f"{name} is a single weight file, not a model. Use it with the diffusers model it is "
            "based on: `demo-t2v generate PROMPT --model BASE --transformer FILE`, or for a LoRA, "
            "`demo-t2v generate PROMPT --model BASE --lora FILE`."
        )
    if not name or not path.is_dir():
        return
    config: Mapping[str, Any] = {}
    for folder in (".", *_WAN_EXPERTS):
        with suppress(ModelError, OSError):
            config = config or read_json_object(path / folder / "config.json")
    files = [file.name for file in path.glob("*")]
    if config.get("_class_name") == "WanModel" or _WAN_VAES.intersection(files):
        raise _make_wan_layout_error(name, _infer_wan_name(path.resolve(), files, config))


def check_repository_layout(name: str, files: Collection[str]) -> None:
    """Raise ModelError if a repository holds GGUF files or a Wan model in the original layout."""
    if gguf_files := sorted(file for file in files if file.endswith(".gguf")):
        raise ModelError(
            f"{name} contains GGUF transformer files rather than a complete model. Select a file, "
            f"for example with `demo-t2v generate PROMPT --model BASE --transformer "
            f"{name}/{gguf_files[0]}`, where BASE is the diffusers model it is based on."
        )
    if _WAN_VAES.intersection(files):
        folders = [file.partition("/")[0] for file in files]
        raise _make_wan_layout_error(name, _infer_wan_name(Path(name), folders, {}))


def _infer_wan_name(path: Path, files: Collection[str], config: Mapping[str, Any]) -> str:
    """Infer a Wan model's official name from its path or, failing that, its files and config."""
    if match := _WAN_NAME.search(str(path)):
        return match[0]
    task = "I2V" if config.get("model_type") == "i2v" else "T2V"
    if "Wan2.2_VAE.pth" in files:
        return "Wan2.2-TI2V-5B"
    if {*_WAN_EXPERTS} & {*files, path.name}:
        return f"Wan2.2-{task}-A14B"
    if task == "I2V":
        return "Wan2.1-I2V-14B-480P"
    return f"Wan2.1-T2V-{_WAN_2_1_WIDTHS.get(config.get('dim', 0), '14B')}"


def _make_wan_layout_error(name: str, official_name: str) -> ModelError:
    return ModelError(
        f"{name} is a Wan model in the original checkpoint layout, which diffusers cannot load. "
        f"Use --model Wan-AI/{official_name}-Diffusers."
    )
