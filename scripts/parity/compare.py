"""Run the official code and this project on a CPU, and compare their outputs.

    make parity OFFICIAL=path/to/clone

The table also compares the official outputs with the stored files in tests/data, which the tests
use. The official outputs and logs are kept in outputs/parity. The exit code is 1 above a limit.
"""

import argparse
import logging
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from safetensors.torch import load_file
from torch import Tensor

from demo_t2v.cli.errors import handle_cli_errors
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.inference.batch_calls import to_uint8
from helpers import golden_runs, golden_training
from helpers.golden import DATA
from parity import check_clone
from parity.recorders import PACKAGES, run_recorder
from parity.table import CHECKS, Recordings, print_gradient_errors, print_table

OUT = Path("outputs/parity")
RECORDERS = ("networks", "chain", "training")


def record_official(clone: Path) -> None:
    for name in RECORDERS:
        run_recorder(name, clone, OUT)


def run_chain(folder: Path) -> dict[str, Tensor]:
    pipeline = golden_runs.load_chain_pipeline(folder)
    pipeline.set_progress_bar_config(disable=True)
    outputs = golden_runs.encode_chain_prompts(pipeline)
    for case in golden_runs.CHAIN["cases"]:
        latents, frames = golden_runs.generate_chain_case(pipeline, case)
        outputs[f"{case}.latents"] = latents
        outputs[f"{case}.frames"] = torch.from_numpy(to_uint8(frames))
    return outputs


def run_training(folder: Path) -> dict[str, Tensor]:
    golden_training.write_inputs(folder)
    run = golden_training.run_recipe(folder, "run", "num_steps=6")
    keys = ("diffusion", "video_motion", "text_motion", "regularization", "loss", "lr", "grad_norm")
    outputs = {key: torch.tensor([record[key] for record in run.records]) for key in keys}
    summaries = {f"clipped_gradient.{step}": each for step, each in enumerate(run.gradients)}
    summaries["update"] = golden_training.export_updates(folder, run)
    for kind, groups in summaries.items():
        outputs |= {f"{kind}.{group}": summary for group, summary in groups.items()}
    return outputs


def run_ours() -> Recordings:
    print("Running this project on the same weights and inputs", flush=True)
    logging.disable(logging.WARNING)  # the inputs include overlong prompts on purpose
    with TemporaryDirectory() as folder:
        return {
            "unet_small": golden_runs.run_small_unet(),
            "unet_full": golden_runs.run_full_unet(),
            "vae_full": golden_runs.run_vae(),
            "ddim": golden_runs.run_ddim(20, 50),
            "ddim_uneven": golden_runs.run_ddim(30, 150, 1000),
            "losses": golden_runs.run_losses(),
            "chain": run_chain(Path(folder, "chain")),
            "training": run_training(Path(folder, "training")),
        }


def read_recordings(folder: Path) -> Recordings:
    names = {check.file for check in CHECKS}
    return {name: load_file(folder / f"{name}.safetensors") for name in names}


def compare_without_patches(clone: Path) -> int:
    """Print the gradient errors against the unpatched official trainer. They have no limit."""
    if code := check_clone.main(str(clone)):
        return code
    if not PACKAGES.is_dir():
        raise UserError(f"{PACKAGES} does not exist. Run `make parity` once to install it.")
    out = OUT / "without-patches"
    run_recorder("training", clone, out, "--without-patches")
    print("Running this project on the same weights and inputs", flush=True)
    logging.disable(logging.WARNING)
    with TemporaryDirectory() as folder:
        ours = run_training(Path(folder, "training"))
    print_gradient_errors(ours, load_file(out / "training.safetensors"))
    return 0


def main(*arguments: str) -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("clone", type=Path, help="A clone of the official code.")
    parser.add_argument(
        "--without-patches",
        action="store_true",
        help="Only compare the gradients, with the unpatched official trainer.",
    )
    args = parser.parse_args(arguments)
    silence_library_logs()
    with handle_cli_errors():
        if args.without_patches:
            return compare_without_patches(args.clone.expanduser())
        record_official(args.clone.expanduser())
        ours = run_ours()
    passed = print_table(ours, read_recordings(DATA), read_recordings(OUT))
    print(f'"Stored" is tests/data. The official outputs and logs are in {OUT}.')
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
