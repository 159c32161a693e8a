"""Schemas of configurations: their options, and the names of their keys."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from pathlib import Path
from typing import Any, ClassVar, Final, Literal, Self, get_args, get_origin

from pydantic import BaseModel, ConfigDict, model_validator
from pydantic.fields import FieldInfo

from demo_t2v.config.yaml_text import ConfigError, resolve_scalars
from demo_t2v.core.messages import quoted

_POWER: Final = re.compile(r"\d+(\.\d+)?[eE]\+?\d+")
"""A large number such as 1e5."""


@dataclass(frozen=True)
class Option:
    """How the command line, the page and the documents present a field.

    `flag` is the name of the command line's flag without dashes (default: the field's name), and
    `label` the page's label (default: from the flag). Fields that shape the video are stored in its
    manifest entry. `section` is the heading in a command's help of this option and of those after
    it, up to the next heading.
    """

    help: str
    flag: str = ""
    metavar: str | None = None
    shapes_video: bool = False
    label: str = ""
    section: str = ""


class Aliases(tuple[str, ...]):
    """Other names of a field, from the release: `Annotated[int, Aliases("max_frames")]`."""

    def __new__(cls, *names: str) -> Aliases:
        return super().__new__(cls, names)


class StrictConfig(BaseModel):
    """A frozen configuration without unknown keys."""

    model_config = ConfigDict(
        extra="forbid", frozen=True, protected_namespaces=(), allow_inf_nan=False
    )

    pairs: ClassVar[Mapping[str, tuple[str, str]]] = {}
    """Keys whose value is a list of two, with the fields that get one element each."""
    rivals: ClassVar[Mapping[str, tuple[str, ...]]] = {}
    """Dotted keys, each with those that cannot be given beside it."""

    def __getattr__(self, name: str) -> Any:
        """Values by their other names, such as `guide_scale` or `resolution`."""
        for key, field in type(self).model_fields.items():
            if name in aliases_of(field):
                return getattr(self, key)
        if name in type(self).pairs:
            values = tuple(getattr(self, key) for key in type(self).pairs[name])
            return None if None in values else values
        return super().__getattr__(name)  # type: ignore[misc]

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """A copy with other values, by any of their names, unchecked."""
        changes = canonical_keys(update, type(self))[0] if update else None
        return super().model_copy(update=changes, deep=deep)

    @model_validator(mode="before")
    @classmethod
    def _with_canonical_keys(cls, data: Any) -> Any:
        if not isinstance(data, dict):
            return data
        tree = nested(canonical_keys(data, cls)[0])
        for key in tree.keys() & cls.model_fields.keys():
            value, annotation = str(tree[key]), cls.model_fields[key].annotation
            if value.lower() in choices(annotation):  # `DDIM` is `ddim`
                tree[key] = value.lower()
            elif _POWER.fullmatch(value) and not is_text(annotation):
                tree[key] = float(value)  # pydantic reads no int in `1e5`
        return tree


def canonical_keys(
    tree: Mapping[str, Any], kind: Any, source: str = ""
) -> tuple[dict[str, Any], dict[str, str]]:
    """The tree with other names at its top level replaced, and the written key of each field.

    These are aliases, and the names of flags. That of a field of an inner model becomes a dotted
    key, which `nested` takes apart.
    `kind` is a `StrictConfig` or a union of them. Raises ConfigError, whose message begins with
    `source`, for a field with two keys, and for a pair that is not a list of two.
    """
    names = key_names(kind)
    canonical: dict[str, Any] = {}
    written_as: dict[str, str] = {}
    where = f"{source}: " if source else ""
    for key, value in tree.items():
        fields = names.get(plain_name(key), (key,))
        values = [value]
        if len(fields) == 2:
            values = [None, None] if value is None else value
            if not isinstance(values, (list, tuple)) or len(values) != 2:
                raise ConfigError(
                    f"{where}{key}: Expected [{', '.join(fields)}], but got "
                    f"{quoted(resolve_scalars(value))}."
                )
        for name, element in zip(fields, values, strict=True):
            if name in canonical:
                raise ConfigError(
                    f"{where}{written_as[name]} and {key} set the same option. Keep only {name}."
                )
            canonical[name], written_as[name] = element, key
    return canonical, written_as


def key_names(kind: Any) -> dict[str, tuple[str, ...]]:
    """The fields of each name of a key, with `_` for dashes."""
    names: dict[str, tuple[str, ...]] = {}
    for model in models_of(kind):
        names |= getattr(model, "pairs", {})
    fields = list(fields_of(kind))
    for key, field in fields:
        flags = [part.flag for part in field.metadata if isinstance(part, Option) and part.flag]
        names |= {name.replace("-", "_"): (key,) for name in (*aliases_of(field), *flags)}
    return names | {key: (key,) for key, _ in fields}


def plain_name(name: object) -> str:
    """The name of a key as `key_names` has it, for one that is written in another way."""
    return str(name).lower().replace("-", "_")


def is_key(name: str, kind: Any) -> bool:
    """Whether a name is that of a key of `kind`, or similar to one."""
    return bool(get_close_matches(name, key_names(kind), n=1))


def nested(tree: dict[str, Any], source: str = "") -> dict[str, Any]:
    """The tree with the values of dotted keys below their parents. Raises ConfigError."""
    dotted = [key for key in tree if isinstance(key, str) and "." in key]
    values = [(key, tree.pop(key)) for key in dotted]
    for key, value in values:
        parent, _, last = key.partition(".")
        if isinstance(tree.get(parent), dict) and last in tree[parent]:
            where = f"{source}: " if source else ""
            raise ConfigError(
                f"{where}{key} is set twice, once under its flag name. Remove one of the two."
            )
        assign(tree, key, value)
    return tree


def aliases_of(field: FieldInfo) -> tuple[str, ...]:
    """The other names of a field."""
    return tuple(
        name for aliases in field.metadata if isinstance(aliases, Aliases) for name in aliases
    )


def choices(annotation: Any) -> list[Any]:
    """The values of the literals in a type."""
    if get_origin(annotation) is Literal:
        return [*get_args(annotation)]
    return [value for member in get_args(annotation) for value in choices(member)]


def is_text(annotation: Any) -> bool:
    """Whether a field of this type takes a text as it is."""
    if annotation in (str, Path):
        return True
    if get_origin(annotation) is Literal:
        return isinstance(get_args(annotation)[0], str)
    is_collection = get_origin(annotation) in (tuple, dict)
    return not is_collection and any(map(is_text, get_args(annotation)))


def assign(tree: dict[str, Any], dotted: str, value: Any) -> None:
    """Set tree[a][b] = value for the key a.b."""
    *parents, last = dotted.split(".")
    for parent in parents:
        below = {} if tree.get(parent) is None else tree[parent]
        if not isinstance(below, dict):
            raise ConfigError(f"Cannot set {dotted} because {parent} is not a mapping.")
        tree[parent] = dict(below)  # a YAML alias names the same object
        tree = tree[parent]
    tree[last] = value


def fields_of(kind: Any, above: str = "") -> Iterator[tuple[str, FieldInfo]]:
    """The fields of a model or a union of models by dotted key, each before those below it."""
    for model in models_of(kind):
        for name, field in model.model_fields.items():
            key = f"{above}{field.alias or name}"
            yield key, field
            yield from fields_of(field.annotation, f"{key}.")


def models_of(kind: Any) -> list[type[BaseModel]]:
    """The models of `kind`, which is a model or a union of models."""
    if isinstance(kind, type):
        return [kind] if issubclass(kind, BaseModel) else []
    return [*dict.fromkeys(model for member in get_args(kind) for model in models_of(member))]
