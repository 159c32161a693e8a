"""Every name that the docs of the last release show still exists.

Remove an entry from the list only together with an upgrade step in the changelog.
"""

import importlib
import inspect
import json
import re

import pytest
from documented_names import FLAG, LIST, read_sections
from pydantic import ValidationError

from demo_t2v.core.errors import UserError
from helpers import in_process

DOCUMENTED = json.loads(LIST.read_text("utf-8"))


def find(place):
    """Return what `module:name.member` refers to."""
    module, _, path = place.partition(":")
    first, *members = path.split(".")
    found = getattr(importlib.import_module(module), first, None)
    found = found or importlib.import_module(f"{module}.{first}")
    for name in members:
        found = getattr(found, name)
    return found


@pytest.mark.parametrize("place", DOCUMENTED["python"])
def test_parameters_keep_their_names_and_positions(place):
    found, documented = find(place), DOCUMENTED["python"][place]
    if place.endswith("Error"):
        assert issubclass(found, UserError)
    if documented:
        signature = inspect.signature(found.__init__ if inspect.isclass(found) else found)
        actual = {n: p for n, p in signature.parameters.items() if n not in ("self", "cls")}
        positional = [name for name, p in actual.items() if p.kind is p.POSITIONAL_OR_KEYWORD]
        count = [*documented, "*"].index("*")
        assert positional[:count] == documented[:count]
        assert not {*documented} - {"*", *actual}


@pytest.mark.parametrize("place", DOCUMENTED["fields"])
def test_fields_exist(place):
    kind = find(place)
    actual = {*getattr(kind, "__dataclass_fields__", ()), *dir(kind)}
    assert not {*DOCUMENTED["fields"][place]} - actual


@pytest.mark.parametrize("command", DOCUMENTED["commands"])
def test_help_shows_the_flags(command, tmp_path):
    done = in_process.run(tmp_path, *command.split(), "--help")
    assert done.returncode == 0, done.stderr
    assert re.search(rf" {command} ?\[", done.stdout)
    # Read only the left column, because a description may mention a flag that is gone.
    columns = " ".join(re.findall(r"^ {1,6}(-\S+(?: \S+)*)", done.stdout, re.M))
    assert not {*DOCUMENTED["commands"][command]} - {*FLAG.findall(columns)}


@pytest.mark.parametrize("name", DOCUMENTED["config"])
def test_config_keys_are_accepted(name):
    (path,) = (
        path for path in read_sections("configuration.md", "options") if path.endswith(f".{name}")
    )
    kind = find(":".join(path.rsplit(".", 1)))

    def is_unknown(key):
        try:
            kind.model_validate({key: [16, 16] if key == "resolution" else 1})
        except ValidationError as error:
            return ("extra_forbidden", (key,)) in [(e["type"], e["loc"]) for e in error.errors()]
        return False

    assert [*filter(is_unknown, [*DOCUMENTED["config"][name], "no_such_key"])] == ["no_such_key"]
