"""Check the options and the device of `demo-t2v generate` before a large download.

    python scripts/check_device.py [OPTION]...

`make official` passes its ARGS to this script. Exits with code 2 if an option is invalid, or if no
usable GPU is found and `--device cpu` was not given.
"""

import sys
from collections.abc import Sequence

from demo_t2v.cli import LazyCommands
from demo_t2v.cli.errors import handle_cli_errors
from demo_t2v.cli.flag_names import normalize_flag
from demo_t2v.cli.videos import build_inference_config
from demo_t2v.config import InferenceConfig
from demo_t2v.core.devices import check_dtype, get_device_name_and_memory, resolve_device
from demo_t2v.core.errors import UserError
from demo_t2v.core.torch_builds import diagnose_unused_gpu

CPU_HINT = (
    "To generate on the CPU, which takes about an hour per video, run `make official "
    'ARGS="--device cpu"`.'
)


def parse_options(args: Sequence[str]) -> InferenceConfig:
    """Parse the arguments as `demo-t2v generate` does."""
    command = LazyCommands()["generate"]
    context = command.make_context("generate", [*args], token_normalize_func=normalize_flag)
    options = context.params
    for name in ("overwrite", "as_json", "quiet"):
        del options[name]
    config, words, prompt = (options.pop(name) for name in ("config", "words", "prompt"))
    return build_inference_config(config, [*(words or ())], prompt, options)


def main() -> None:
    with handle_cli_errors():
        config = parse_options(sys.argv[1:])
        import torch  # slow, so report invalid options first

        if config.device == "auto" and not torch.accelerator.is_available():
            raise UserError(f"{diagnose_unused_gpu() or 'No GPU found.'} {CPU_HINT}")
        device, dtype = resolve_device(config.device, config.dtype)
        check_dtype(device, dtype)
        name, memory = get_device_name_and_memory(device)
        print(f"Using {name} with {memory / 2**30:.0f} GiB of memory, in {dtype}.")


if __name__ == "__main__":
    main()
