"""The command `demo-t2v web`: serves the web page."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Annotated, Any

import typer

from demo_t2v.cli.options import given_options, takes_options
from demo_t2v.config import ConfigError, InferenceConfig, load
from demo_t2v.core.devices import resolve_device
from demo_t2v.core.extras import install_command
from demo_t2v.core.hub import check_certificates
from demo_t2v.model_zoo.resolve import resolve
from demo_t2v.web.proxies import without_proxies


@takes_options(
    "model", "lora", "motion_word", "scheduler", "cache", "cache_interval", "device", "dtype"
)
def web(
    host: Annotated[
        str, typer.Option(help="Address to serve on; 0.0.0.0 for the whole network.")
    ] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port; 0 for any free one.")] = 7860,
    share: Annotated[bool, typer.Option("--share", help="Public address through Gradio.")] = False,
    auth: Annotated[
        str | None, typer.Option(metavar="USER:PASSWORD", help="Login for the page.")
    ] = None,
    root_path: Annotated[
        str | None, typer.Option(metavar="/PATH", help="Path of the page on a proxy.")
    ] = None,
    max_queue: Annotated[int, typer.Option(min=1, help="Requests that may wait.")] = 20,
    **options: Any,
) -> None:
    """Serve the web page: generate, compare and inspect videos in the browser."""
    config: InferenceConfig = load(InferenceConfig, None, (), given_options(options))
    # Adapters and motion words are for `sprites`, the default of other commands.
    if "model" not in config.model_fields_set and not (config.lora or config.motion_word):
        config = config.model_copy(update={"model": "toys"})
    check_certificates()
    login = None if auth is None else _login(auth)
    # Imports torch. A missing device is refused before any download.
    resolve_device(config.device, config.dtype)
    # Downloads come before the slow imports, and use the proxies of the environment.
    _ = resolve(config.model, device=config.device, dtype=config.dtype).defaults
    if config.lora:
        from demo_t2v.loaders.lora import adapter_file

        adapter_file(config.lora)
    if config.motion_word:
        from demo_t2v.loaders.motion_token_files import word_file

        for source in config.motion_word:
            word_file(source)
    # All files of visitors are deleted at the end. Gradio makes a folder when it is imported,
    # and that in the temporary folder may belong to another user of the machine.
    with tempfile.TemporaryDirectory(prefix="demo-t2v-web-") as folder:
        os.environ["GRADIO_TEMP_DIR"] = folder
        try:
            # Gradio's import makes a client for each proxy.
            with without_proxies("*"):
                from demo_t2v.web.server import serve
        except ModuleNotFoundError as error:
            if error.name != "gradio":
                raise
            raise ConfigError(f"web: needs gradio; run `{install_command('web')}`") from None
        serve(
            config,
            Path(folder),
            lambda address: typer.echo(f"{address} (Ctrl-C ends it)"),
            host=host,
            port=port,
            max_queue=max_queue,
            share=share,
            auth=login,
            root_path=root_path,
        )


def _login(auth: str) -> tuple[str, str]:
    user, colon, password = auth.partition(":")
    if not (user and colon and password):
        raise ConfigError("auth: write it as USER:PASSWORD, as in --auth ada:lovelace")
    return user, password
