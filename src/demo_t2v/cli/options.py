"""Flags of commands, derived from the options of `InferenceConfig`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import typer
from pydantic.fields import FieldInfo

from demo_t2v.config import Option
from demo_t2v.config.inference import inference_options
from demo_t2v.config.yaml_text import UnquotedScalar
from demo_t2v.core.atomic_io import check_writable
from demo_t2v.core.errors import UserError

ConfigFile = Annotated[
    Path | None, typer.Option("--config", "--cfg", metavar="FILE", help="YAML file.")
]
Overwrite = Annotated[bool, typer.Option("--overwrite", help="Make all of them anew.")]
Quiet = Annotated[
    bool, typer.Option("--quiet", "-q", help="Only files on stdout, and errors and warnings.")
]
AsJson = Annotated[
    bool, typer.Option("--json", help="One JSON object on stdout, events on stderr.")
]
Command = Callable[..., None]
Schema = Mapping[str, tuple[FieldInfo, Option]]
"""The options of a schema by dotted key."""


def takes_options(
    *keys: str, more: Schema | None = None, **defaults: Any
) -> Callable[[Command], Command]:
    """Give a command the flags of these options (default: all) in place of its `**options`.

    Typer makes a flag of each parameter that a function's signature names, and calls the function
    with the values by name; `given_options` selects those that were given. `defaults` are further
    options, whose default differs from the schema's. `more` are options of another schema.
    """

    def decorate(command: Command) -> Command:
        first = dict(more or {})
        known = first | inference_options() | first  # its options come first
        named = {*first, *keys, *defaults} or known.keys()
        sections = _sections() | dict.fromkeys(first, None)
        flags = {
            key: _parameter(key, *option, defaults.get(key), sections[key])
            for key, option in known.items()
            if key in named
        }
        signature = inspect.signature(command, eval_str=True)
        parameters = [p.replace(kind=p.KEYWORD_ONLY) for p in signature.parameters.values()]
        place = list(signature.parameters).index("options")
        parameters[place : place + 1] = flags.values()
        command.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
        command.__annotations__ = {p.name: p.annotation for p in parameters}
        return command

    return decorate


def given_options(options: Mapping[str, Any], more: Schema | None = None) -> dict[str, Any]:
    """What was given of a command's `**options`, by dotted key, as `load` takes it.

    `more` is that of `takes_options`.
    """
    known = {**inference_options(), **(more or {})}
    keys = {_name(key, option): key for key, (_, option) in known.items()}
    return {
        keys[name]: UnquotedScalar(value) if value in ("none", "off") else value  # as in a file
        for name, value in options.items()
        if value not in (None, [], ())
    }


def given(**options: Any) -> dict[str, Any]:
    """The options that are not None; the called function has the defaults of the others."""
    return {name: value for name, value in options.items() if value is not None}


def _sections() -> dict[str, str | None]:
    """The heading of each option of `InferenceConfig` in a command's help."""
    sections: dict[str, str | None] = {}
    heading = None
    for key, (_, option) in inference_options().items():
        sections[key] = heading = option.section or heading
    return sections


def _parameter(
    key: str, field: FieldInfo, option: Option, default: Any, section: str | None
) -> inspect.Parameter:
    """The parameter of which Typer makes an option's flag; None where the flag is not given."""
    scalar = _without_none(field.annotation)
    metavar = option.metavar
    if get_origin(scalar) is Literal:
        metavar = "|".join(get_args(scalar))
    kind: Any = scalar if scalar in (bool, int, float) and metavar is None else str
    if get_origin(scalar) is tuple:
        kind = list[str]
    shown = field.get_default() if default is None else default
    description = option.help
    if shown is not None and shown is not False and "(default" not in description:
        description = f"{description.removesuffix('.')} (default: {shown})."
    name = _name(key, option)
    typer_option = typer.Option(
        f"--{name.replace('_', '-')}",
        metavar=metavar,
        help=description,
        show_default=False,
        rich_help_panel=section,
    )
    return inspect.Parameter(
        name,
        inspect.Parameter.KEYWORD_ONLY,
        default=default,
        annotation=Annotated[kind | None, typer_option],
    )


def _name(key: str, option: Option) -> str:
    """The name of an option's parameter: its flag as an identifier, as `frames` of `num_frames`."""
    return (option.flag or key).replace("-", "_")


def _without_none(annotation: Any) -> Any:
    """The type of an annotation, without None and constraints."""
    if get_origin(annotation) in (Union, UnionType):
        (annotation,) = (kind for kind in get_args(annotation) if kind is not NoneType)
    return get_args(annotation)[0] if get_origin(annotation) is Annotated else annotation


def check_picture(option: str, file: Path) -> None:
    """Raise UserError for a picture that cannot be written, and for another ending than .png."""
    if file.suffix.lower() != ".png":
        raise UserError(f"{option} must be a .png file, but got {file}.")
    check_writable(file)
