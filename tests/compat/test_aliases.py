"""Every row of the alias table resolves silently, and the project itself uses none of them."""

import ast
import inspect
import pkgutil
import runpy
import sys
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType

import pytest

from demo_t2v._compat.aliases import FALLBACKS, MODULES, NAMES
from demo_t2v._compat.csv_rows import read_rows
from demo_t2v._compat.members import MEMBERS, add_member_aliases
from helpers.program import ROOT, run
from helpers.statements import iter_statements

pytestmark = pytest.mark.filterwarnings("error:.*demo_t2v")

PACKAGE = ROOT / "src/demo_t2v"
CODE_FOLDERS = ("src", "scripts", "benchmarks", "examples", "spaces", "tools")
MOVED = {old: new for old, new in MODULES.items() if isinstance(new, str)}
SPLIT = {old: parts for old, parts in MODULES.items() if isinstance(parts, tuple)}
FORWARDERS = [
    file.name
    for file in sorted((ROOT / "scripts").glob("*.py"))
    if "Earlier releases documented this path" in file.read_text("utf-8")
]


@cache
def get_source(cls: type) -> str:
    """Return the source of a top-level class, faster than `inspect.getsource`."""
    text = Path(inspect.getfile(cls)).read_text("utf-8")
    (node,) = (node for node in ast.parse(text).body if getattr(node, "name", "") == cls.__name__)
    return "\n".join(text.split("\n")[node.lineno - 1 : node.end_lineno])


def load(path: str) -> ModuleType:
    return import_module(f"demo_t2v.{path}")


@cache
def has_source(path: str) -> bool:
    stem = PACKAGE / path.replace(".", "/")
    return stem.with_suffix(".py").is_file() or (stem / "__init__.py").is_file()


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_moved_module_is_the_same_object(old: str, new: str) -> None:
    assert has_source(new)
    assert not has_source(old)
    module = load(old)
    assert module is load(new)
    assert module.__name__ == module.__spec__.name == f"demo_t2v.{new}"
    for child in pkgutil.iter_modules(getattr(module, "__path__", [])):
        if f"{old}.{child.name}" not in MODULES:
            assert load(f"{old}.{child.name}") is load(f"{new}.{child.name}")


@pytest.mark.parametrize(("old", "parts"), [*SPLIT.items(), *FALLBACKS.items()])
def test_split_module_has_the_names_of_its_parts(old: str, parts: tuple[str, ...]) -> None:
    assert has_source(old) == (old in FALLBACKS)
    assert all(map(has_source, parts))
    module = load(old)
    expected = {name: value for part in parts[::-1] for name, value in vars(load(part)).items()}
    for name, value in expected.items():
        overridden = name in vars(module) or f"{old}.{name}" in NAMES
        if not name.startswith("__") and not overridden:
            assert getattr(module, name) is value, name
    assert not hasattr(module, "no_such_name")


def test_specs_still_provides_the_transformer_names() -> None:
    assert load("backbones.specs").TRANSFORMERS == ("transformer", "transformer_2")


def test_former_latex_cell_needs_no_macro() -> None:
    cell = load("evaluation.report.rendering").format_latex_cell("-1\n(-2 to 0)")
    assert cell == r"$-$1 {\footnotesize ($-$2 to 0)}"


def test_old_names_are_the_same_objects() -> None:
    for old, new in NAMES.items():
        old_module, _, old_name = old.rpartition(".")
        new_module, _, new_name = new.rpartition(".")
        assert has_source(old_module) or old_module in SPLIT, old
        assert has_source(new_module), old
        assert new not in NAMES, old
        assert getattr(load(old_module), old_name) is getattr(load(new_module), new_name), old


@pytest.mark.parametrize(
    ("path", "old", "new"), [(path, *row) for path, rows in MEMBERS.items() for row in rows.items()]
)
def test_old_member_name_refers_to_the_new_member(path: str, old: str, new: str) -> None:
    module, _, name = path.rpartition(".")
    cls = getattr(load(module), name)
    source = get_source(cls)
    assert has_source(module)
    assert f"def {old}(" not in source
    if not hasattr(cls, new):  # an instance attribute
        assert f"self.{new}" in source
        instance = object.__new__(cls)
        setattr(instance, old, "value")
        assert getattr(instance, old) == getattr(instance, new) == "value"
        return
    for subclass in (cls, *cls.__subclasses__()):
        assert inspect.getattr_static(subclass, old) is inspect.getattr_static(subclass, new)

    def override() -> None: ...

    assert getattr(type(cls)("Subclass", (cls,), {old: override}), new) is override


def test_override_under_an_old_name_takes_effect() -> None:
    created = []

    class Base:
        def __init_subclass__(cls, label: str = "") -> None:
            created.append(label)

        def new(self) -> str:
            return "base"

    class Existing(Base):
        def new(self) -> str:
            return f"existing {super().new()}"

    add_member_aliases(Base, {"old": "new"})

    class Legacy(Existing, label="legacy"):
        def old(self) -> str:
            return f"legacy {super().old()}"

    class Mixin:
        def old(self) -> str:
            return f"mixin {super().old()}"

    class Mixed(Mixin, Legacy): ...

    assert Existing().old() == "existing base"
    assert Legacy().new() == "legacy existing base"
    assert Mixed().new() == Mixed().old() == "mixin legacy existing base"
    assert created == ["", "legacy", ""]


def test_old_argument_names_are_accepted() -> None:
    schema, config = load("config.schema"), load("config.inference").InferenceConfig
    assert "job.seed" in dict(schema.fields_of(config, above="job."))
    result = load("evaluation.sprites.toy_acts").ToyClassification(None, [], "park", False, [])
    assert result.scene == "park"


@pytest.mark.slow
def test_aliases_import_silently_and_shadow_nothing(tmp_path: Path) -> None:
    """Importing a submodule sets an attribute of its parent, which may be a current module."""
    code = """
import importlib, warnings
from demo_t2v._compat.aliases import MODULES
warnings.filterwarnings("error", module="__main__|demo_t2v")
for old in MODULES:
    parent, _, child = f"demo_t2v.{old}".rpartition(".")
    before = vars(importlib.import_module(parent)).get(child)
    module = importlib.import_module(f"demo_t2v.{old}")
    assert before is None or before is module, old
"""
    done = run(tmp_path, "-c", code, command=(sys.executable,))
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("path", ["missing", "checkpoints.missing", "weights.missing", "files.x"])
def test_unknown_module_is_not_found(path: str) -> None:
    with pytest.raises(ModuleNotFoundError):
        load(path)


def test_module_with_aliases_keeps_its_regular_loader() -> None:
    module = load("config.loader")
    assert "__getattr__" in vars(module)
    assert isinstance(module.__spec__.loader, SourceFileLoader)


def test_project_imports_no_alias() -> None:
    found = []
    for folder in CODE_FOLDERS:
        for file in (ROOT / folder).rglob("*.py"):
            for node in iter_statements(file):
                if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("demo_t2v."):
                    module = node.module.removeprefix("demo_t2v.")
                    paths = [f"{module}.{alias.name}" for alias in node.names]
                    if not has_source(module) or any(p in NAMES or p in MODULES for p in paths):
                        found.append(f"{file}:{node.lineno}")
    assert not found


def test_project_overrides_no_member_by_its_old_name() -> None:
    classes = [
        node
        for folder in CODE_FOLDERS
        for file in (ROOT / folder).rglob("*.py")
        for node in iter_statements(file)
        if isinstance(node, ast.ClassDef) and "_compat" not in file.parts
    ]
    subclasses = defaultdict(list)
    for node in classes:
        for base in node.bases:
            subclasses[ast.unparse(base).partition("[")[0].rpartition(".")[2]].append(node)
    found = []
    for path, renames in MEMBERS.items():
        pending = [*subclasses[path.rpartition(".")[2]]]
        for node in pending:
            pending += [child for child in subclasses[node.name] if child not in pending]
            found += [f"{node.name}.{name}" for name in iter_members(node) if name in renames]
    assert not found


def iter_members(node: ast.ClassDef) -> Iterator[str]:
    for statement in node.body:
        match statement:
            case (
                ast.FunctionDef(name) | ast.AnnAssign(ast.Name(name)) | ast.Assign([ast.Name(name)])
            ):
                yield name


@pytest.mark.parametrize("name", FORWARDERS)
def test_old_script_path_forwards_to_a_script(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    run_path, targets = runpy.run_path, []
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(runpy, "run_path", lambda path, **_: targets.append(Path(path)))
    run_path(str(ROOT / "scripts" / name), run_name="__main__")
    (target,) = targets
    assert target.is_file()
    assert sys.path[0] == str(target.parent)


def test_legacy_csv_reader_returns_the_same_rows(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes(b'a,b\n"x\ny",2\n')
    assert [*read_rows(tmp_path / "a.csv", ValueError)] == [(1, ["a", "b"]), (3, ["x\ny", "2"])]
    (tmp_path / "a.csv").write_text('a,"b"c\n')
    for file, message in (("a.csv", "line 1 is not valid CSV"), ("b.csv", "Cannot read")):
        with pytest.raises(ValueError, match=message):
            next(read_rows(tmp_path / file, ValueError))


def test_command_is_importable_as_a_function(tmp_path: Path) -> None:
    """This holds even after the module of the same name has been imported."""
    code = "import demo_t2v.cli.train; from demo_t2v.cli import learn_motion, train; "
    code += "print(train.__name__, learn_motion.__name__)"
    done = run(tmp_path, "-c", code, command=(sys.executable,))
    assert done.stdout == "train learn_motion\n", done.stderr


@pytest.mark.parametrize(
    ("module", "names"),
    [
        ("diffusion.guidance", {"GuidanceScale", "Scale"}),
        ("training.trainer", {"train", "averaged_weights"}),  # defines `__all__`
        ("training.checkpointing", {"CheckpointManager", "Checkpoints"}),
        ("training.checkpoint", {"CheckpointManager", "Checkpoints"}),  # moved
        ("training.denoiser", {"DenoiserTask", "make_denoiser"}),  # split
    ],
)
def test_star_import_provides_old_names(module: str, names: set[str]) -> None:
    namespace: dict[str, object] = {}
    exec(f"from demo_t2v.{module} import *", namespace)
    assert names <= namespace.keys()
