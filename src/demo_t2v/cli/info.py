"""`demo-t2v info`: show a model's components, the device and memory estimates."""

from __future__ import annotations

import json
import shutil
import sys
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.table import Table

from demo_t2v.backbones.activations import ITEM_BYTES
from demo_t2v.cli.options import add_config_options, load_flags
from demo_t2v.cli.tables import print_tables
from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.config import InferenceConfig
from demo_t2v.config.metavars import PathMetavar
from demo_t2v.core.devices import get_device_name_and_memory, resolve_device
from demo_t2v.core.path_checks import path_exists
from demo_t2v.core.run_folder import EMA_WEIGHTS, MODEL_INDEX, RAW_WEIGHTS, STATE_FILE
from demo_t2v.inference.synthetic.default_model import select_default_model
from demo_t2v.loaders.base_model import identify_built_in_model
from demo_t2v.loaders.built_in import BUILT_IN, DEFAULT_MODEL
from demo_t2v.loaders.lora_record import LoraRecord
from demo_t2v.loaders.sources import OFFICIAL_REPOSITORIES
from demo_t2v.loaders.training_runs import Checkpoint
from demo_t2v.synthetic.prompts.grammar import get_grammar
from demo_t2v.weights.memory import (
    build_batch_spec,
    collect_component_infos,
    estimate_peak_memory,
    format_size,
    get_weight_bytes,
    iter_plans,
)
from demo_t2v.weights.model import ModelInfo
from demo_t2v.weights.resolve import resolve_for_config

if TYPE_CHECKING:
    from demo_t2v.loaders.lora.info import LoraInfo


@add_config_options(
    *("model", "transformer", "transformer_2"),
    *("num_frames", "window_frames", "height", "width", "device", "dtype"),
    default_model=DEFAULT_MODEL,
    batch_size=1,
)
def info(
    lora: Annotated[
        str | None,
        typer.Option(
            metavar=PathMetavar("PATH|HUB_ID"),
            help="LoRA to describe. --model also accepts a LoRA.",
        ),
    ] = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print one JSON object to stdout.")
    ] = False,
    **options: Any,
) -> None:
    """List a model's components, what it can show and its memory use, without loading it.

    For a LoRA, show its base model, rank, training step, frame count and size.
    """
    config = load_flags(options)
    has_model = lora is None or "model" in config.model_fields_set
    if lora is None and _is_local_lora(path := Path(config.model)):
        lora = config.model
        has_model = (path / STATE_FILE).is_file() and Checkpoint.read(path).is_complete_model
    lora_info = None
    if lora is not None:
        from demo_t2v.loaders.lora.info import LoraInfo  # imports diffusers

        lora_info = LoraInfo.read(lora)
    report: dict[str, Any] = {}
    if has_model:
        config = select_default_model(config)
        resolve_device(config.device, config.dtype)  # reject a missing device before downloading
        with _describe_model(config) as model:
            report, built_in = _build_report(model, config), identify_built_in_model(model.folder)
        if not as_json:
            _print_report(report, built_in)
    if lora_info is not None:
        report["lora"] = _build_lora_report(lora_info)
        if not as_json:
            table = Table("property", "value", title="LoRA")
            for row in lora_info.list_facts().items():
                table.add_row(*row)
            print_tables(table)
    if as_json:
        typer.echo(json.dumps(report))


def _is_local_lora(path: Path) -> bool:
    if path.as_posix() in BUILT_IN or not path_exists(path) or path_exists(path / MODEL_INDEX):
        return False
    from demo_t2v.loaders.lora.files import is_lora  # imports diffusers

    is_checkpoint_file = path.name in (RAW_WEIGHTS, EMA_WEIGHTS)  # these have LoRA keys too
    return not is_checkpoint_file and is_lora(path)


def _build_lora_report(lora: LoraInfo) -> dict[str, Any]:
    """Build a JSON-serializable report, with None for what the file does not record."""
    record = lora.record.model_dump() if lora.record else dict.fromkeys(LoraRecord.model_fields)
    return record | {"base": lora.base, "ranks": lora.ranks, "parameters": lora.parameters}


@contextmanager
def _describe_model(config: InferenceConfig) -> Iterator[ModelInfo]:
    """Resolve the model, or describe an official model from its architecture if it is missing."""
    if config.model in OFFICIAL_REPOSITORIES and not Path(config.model).exists():
        from demo_t2v.weights.convert.architecture import describe_official_model  # imports torch
        from demo_t2v.weights.convert.download import is_downloaded

        if not is_downloaded(config.model):
            with TemporaryDirectory() as folder:
                yield describe_official_model(config.model, Path(folder))
            return
    yield resolve_for_config(config)


def _build_report(model: ModelInfo, config: InferenceConfig) -> dict[str, Any]:
    """Build a JSON-serializable report. Sizes are in bytes."""
    vocabulary = Vocabulary.read(model.components_folder)
    networks = collect_component_infos(model, config)
    request = build_batch_spec(model, model.resolve_config(config), config.batch_size)
    device, dtype = model.resolve_device(config.device, config.dtype)
    name, memory = get_device_name_and_memory(device)
    peaks = [
        (plan, estimate_peak_memory(networks, request, plan, device))
        for plan in iter_plans(config.decode_chunk_size, device, networks)
    ]
    item_bytes = dict.fromkeys(model.spec.float32_components, ITEM_BYTES["float32"])
    return {
        "model": config.model,
        "dtype": dtype,
        "parts": [
            {
                "name": p.name,
                "class": p.kind,
                "parameters": p.parameters,
                "bytes": get_weight_bytes(p, item_bytes.get(p.name, request.item)),
            }
            for p in networks.values()
        ],
        "words": None if vocabulary is None else list(vocabulary.words),
        "device": {"kind": device, "name": name, "bytes": memory},
        "video": {
            "batch_size": request.batch,
            "frames": request.frames,
            "height": request.height,
            "width": request.width,
        },
        "plans": [
            {"plan": str(plan), "peak": peak_bytes, "fits": peak_bytes <= memory}
            for plan, peak_bytes in peaks
        ],
    }


def _print_report(report: Mapping[str, Any], built_in: str) -> None:
    video, device = report["video"], report["device"]
    networks = Table("component", "class", title=f"{report['model']}, {report['dtype']}")
    networks.add_column("parameters (M)", justify="right")
    networks.add_column("MiB", justify="right")
    for network in report["parts"]:
        millions, size = network["parameters"] / 1e6, network["bytes"] / 2**20
        networks.add_row(network["name"], network["class"], f"{millions:.2f}", f"{size:.1f}")
    print_tables(networks)
    vocabulary = []
    if built_in in BUILT_IN:
        vocabulary = get_grammar(built_in).describe()
    elif report["words"] is not None:
        vocabulary = [f"Vocabulary ({len(report['words'])} words): {' '.join(report['words'])}"]
    if vocabulary and not sys.stdout.isatty():
        typer.echo("\n".join(vocabulary))
    typer.echo(f"{device['name']} with {format_size(device['bytes'])}")
    shape = f"{video['batch_size']} x {video['frames']} frames, {video['height']}x{video['width']}"
    table = Table("strategy", title=f"Estimated peak memory, {shape}")
    table.add_column("peak", justify="right")
    table.add_column("fits")
    for plan in report["plans"]:
        table.add_row(plan["plan"], format_size(plan["peak"]), "yes" if plan["fits"] else "no")
    print_tables(table)
    if sys.stdout.isatty():  # print the vocabulary last, so that it stays on the screen
        width = shutil.get_terminal_size().columns
        for line in vocabulary:
            typer.echo(textwrap.fill(line, width, subsequent_indent="    ", break_long_words=False))
