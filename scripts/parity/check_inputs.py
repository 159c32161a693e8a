"""Check WEIGHTS and ARGS of `make parity`, the RAM and the disk, before anything is installed.

This module and its imports must need only the standard library.
"""

import platform
import re
import shlex
import shutil
import sys
from contextlib import suppress
from pathlib import Path

from demo_t2v.core.errors import UserError
from demo_t2v.core.host_resources import _read_limits
from demo_t2v.core.shell import join_command
from demo_t2v.core.weight_files import diagnose_download

OUT = Path("outputs/parity/own-weights")
RAM_BYTES = 13 * 2**30
DISK_BYTES = 6 * 10**9
DEMO_FOLDERS = ("demo", "DEMO")
BASE_FOLDERS = ("modelscopet2v", "modelscope-damo-text-to-video-synthesis")
FLAGS = ("--device", "--dtype", "--offload", "--max-memory", "--decode-batch", "--batch-size")
"""The options that ARGS may contain. Each takes one value."""
ALIASES = {"--decode-chunk-size": "--decode-batch", "--decoder-bs": "--decode-batch"}

WeightFiles = dict[str, Path]
"""The user's files, by the path below `models/` at which the official code expects them."""


def parse_options(text: str) -> list[str]:
    """Return ARGS as `--flag=value` words, or raise UserError if it has any other option.

    Like `demo-t2v generate`, this accepts `--flag value`, `--flag=value` and `key=value`.
    """
    try:
        words = iter(shlex.split(text))
    except ValueError as error:
        raise UserError(f"ARGS cannot be parsed ({error}). Check its quotes.") from None
    options = []
    for word in words:
        name, equals, value = word.partition("=")
        flag = "--" + name.removeprefix("--").replace("_", "-")
        flag = ALIASES.get(flag, flag)
        if flag not in FLAGS or not (equals or name.startswith("--")):
            raise UserError(
                f"ARGS cannot contain {name!r}, because ARGS applies only to our side, and both "
                f"sides must generate the same video. Use only {', '.join(FLAGS)}."
            )
        if not equals:
            value = next(words, "")
        if not value or value.startswith("--"):
            raise UserError(f"{name} in ARGS has no value. Add one, or remove the option.")
        options.append(f"{flag}={value}")
    return options


def find_weights(weights: str) -> WeightFiles:
    """Return the files that `demo-t2v generate` loads, or raise UserError if one is unusable."""
    if not weights:
        raise UserError("WEIGHTS is empty. Set it to the folder of `demo-t2v download --to`.")
    folder = Path(weights).expanduser().absolute()
    if folder.is_file():
        raise UserError(f"WEIGHTS must be a folder, but {folder} is a file. Pass its folder.")
    unet = find_file("demo.pth", [*(folder / name for name in DEMO_FOLDERS), folder])
    files = {"demo/demo.pth": unet, "demo/motion_encoder.pth": unet.with_name("motion_encoder.pth")}
    base_folders = [unet.parent, *(unet.parent.parent / name for name in BASE_FOLDERS)]
    for name in ("VQGAN_autoencoder.pth", "open_clip_pytorch_model.bin"):
        files[f"modelscopet2v/{name}"] = find_file(name, base_folders)
    models = folder.parent if folder.name in DEMO_FOLDERS else folder
    download = f"`demo-t2v download --to {join_command([str(models)])}`"
    for name, file in files.items():
        if not file.is_file():
            raise UserError(f"WEIGHTS is incomplete: {models} has no {name}. Run {download}.")
        if problem := diagnose_file(file):
            raise UserError(f"{file} {problem}. Rename it, and run {download}.")
    return files


def find_file(name: str, folders: list[Path]) -> Path:
    """Return the first existing file of this name, or else its path in the first folder."""
    candidates = [folder / name for folder in folders]
    return next(filter(Path.is_file, candidates), candidates[0])


def diagnose_file(file: Path) -> str | None:
    """Describe what is wrong with a checkpoint, without reading its tensors."""
    with file.open("rb") as stream:
        is_checkpoint = stream.read(4).startswith((b"PK\x03\x04", b"\x80"))  # a zip or a pickle
    return diagnose_download(file) or (None if is_checkpoint else "is not a PyTorch checkpoint")


def read_available_ram(root: Path = Path("/")) -> int | None:
    """Return the available RAM in bytes, within a container's limit, or None if it is unknown."""
    amounts = [*_read_limits(root, ("memory.max", "memory.limit_in_bytes"))]
    with suppress(OSError):
        text = (root / "proc/meminfo").read_text("ascii")
        amounts += [1024 * int(size) for size in re.findall(r"MemAvailable: *(\d+) kB", text)]
    return min(amounts, default=None)


def list_warnings() -> list[str]:
    warnings = []
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        warnings.append("The official code's packages need x86-64 Linux, and may not install here.")
    ram = read_available_ram()
    if ram is not None and ram < RAM_BYTES:
        warnings.append(
            f"The comparison needs about {RAM_BYTES / 2**30:.0f} GiB of RAM, but "
            f"{ram / 2**30:.1f} GiB is available. Close other programs, or it may be killed."
        )
    free = shutil.disk_usage(next(filter(Path.exists, (OUT, *OUT.parents)))).free
    if free < DISK_BYTES:
        warnings.append(
            f"The comparison temporarily needs about {DISK_BYTES / 1e9:.0f} GB in {OUT}, but "
            f"{free / 1e9:.1f} GB is free. Free up space, or link that folder to another disk."
        )
    return warnings


def main(weights: str, options: str = "") -> int:
    try:
        parse_options(options)
        find_weights(weights)
    except (UserError, OSError, RuntimeError) as error:  # an unknown `~user` is a RuntimeError
        print(f"Error: {error}", file=sys.stderr)
        return 2
    for warning in list_warnings():
        print(f"Warning: {warning}", file=sys.stderr)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
