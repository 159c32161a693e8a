"""The command `demo-t2v convert`: published files to model folders, and the reverse."""

from __future__ import annotations

from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from demo_t2v.core.atomic_io import check_new_folder
from demo_t2v.core.errors import UserError
from demo_t2v.model_zoo.hub_download import download
from demo_t2v.model_zoo.resolve import HUB_ID, is_published, resolve


class Precision(StrEnum):
    """Precision of the written weights."""

    float32 = "float32"
    float16 = "float16"


def convert(
    source: Annotated[Path, typer.Argument(help="Published files, a model folder, an adapter.")],
    out: Annotated[Path, typer.Argument(help="A new folder.")],
    dtype: Annotated[Precision | None, typer.Option(help="Default: that of SOURCE.")] = None,
    start_motion: Annotated[
        bool,
        typer.Option("--start-motion", help="Add a motion branch to a base model, to train it."),
    ] = False,
    published: Annotated[
        bool,
        typer.Option("--published", help="Write the published .pth files instead."),
    ] = False,
    clip: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="With --published: open_clip_pytorch_model.bin."),
    ] = None,
    base: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="With --published and a checkpoint: the model that its training started from.",
        ),
    ] = None,
    for_servers: Annotated[
        bool,
        typer.Option("--for-servers", help="Write a folder for SGLang and vLLM-Omni instead."),
    ] = False,
) -> None:
    """Convert published files to a model folder, or a model folder to published files.

    SOURCE is a folder with the published .pth files, one of these files, a folder of diffusers'
    text-to-video-ms-1.7b, or a hub repository: one that `demo-t2v download` has stored, or one with
    such a folder. With --published, it is a model folder, a training's log_dir or a checkpoint.
    With --for-servers, it is any --model of `demo-t2v generate`. An adapter becomes files for
    diffusers and for ComfyUI.
    """
    options: dict[str, object] = {"--clip": clip, "--base": base}
    if published or for_servers:
        options = {"--dtype": dtype, "--start-motion": start_motion}
    if for_servers:
        options |= {"--clip": clip, "--base": base, "--published": published}
    for option, value in options.items():
        if value:
            mode = "--for-servers" if for_servers else "--published"
            problem = "cannot be combined with" if published or for_servers else "needs"
            raise UserError(f"{option}: {problem} {mode}")
    check_new_folder(out)  # before anything is downloaded or read
    if for_servers:
        model = resolve(str(source)).folder
        from demo_t2v.model_zoo.server_folder import write_server_folder

        write_server_folder(model, out)
    elif published:
        from demo_t2v.model_zoo.convert.exporter import export

        export(source, out, clip, base)
    elif is_adapter(source):
        from demo_t2v.model_zoo.convert.lora_export import export_adapter

        if start_motion:
            raise UserError(f"--start-motion: is for a base model, and {source} is an adapter")
        export_adapter(source, out, dtype.value if dtype else None)
    else:
        from demo_t2v.model_zoo.convert.importer import check_convertible
        from demo_t2v.model_zoo.convert.importer import convert as convert_files

        name = str(source)
        if HUB_ID.fullmatch(name) and not source.exists() and not is_published(name):
            check = partial(check_convertible, name)
            source = download(name, {"model_index.json": check})
        convert_files(source, out, dtype.value if dtype else None, start_motion)
    typer.echo(out)


def is_adapter(source: Path) -> bool:
    """Whether this is an adapter's file, or its folder, and no model."""
    is_model = (source / "model_index.json").is_file()
    return source.suffix == ".safetensors" or (any(source.glob("*lora*")) and not is_model)
