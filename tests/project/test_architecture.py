"""Project-wide rules for error classes, import time and what tests may import."""

import ast
import importlib
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest

from helpers.program import ROOT
from helpers.statements import iter_statements

SOURCES = sorted((ROOT / "src" / "demo_t2v").rglob("*.py"))
TESTS = sorted((ROOT / "tests").rglob("*.py"))
HEAVY = {"numpy", "av", "torch", "diffusers", "transformers", "tensorboard", "accelerate", "fsspec"}
OPTIONAL = {
    *("av", "bitsandbytes", "datasets", "deepspeed", "gradio", "matplotlib", "onnx", "pandas"),
    *("pyarrow", "ray", "scipy", "sklearn", "tensorboard", "torchvision", "wandb"),
    "torch._inductor.compile_fx",
}
"""Modules that generating a video must not import."""
HELP = """
from demo_t2v.cli import app
for words in ("--help", "generate --help", "train --help", "data --help", "generate --nonsense"):
    try:
        app(words.split())
    except SystemExit:
        pass
"""
SYNTHETIC = """
import importlib, pkgutil, demo_t2v.synthetic as package
for module in pkgutil.walk_packages(package.__path__, "demo_t2v.synthetic."):
    importlib.import_module(module.name)
"""


def run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def imported(file: Path) -> Iterator[tuple[str, str]]:
    """Yield (module, name) for each import, including lazy ones; `import x` has no name."""
    for node in iter_statements(file):
        if isinstance(node, ast.Import):
            yield from ((alias.name, "") for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((node.module or "", alias.name) for alias in node.names)


def test_script_imports_resolve() -> None:
    """Some scripts are not run by any other test."""
    for folder in ("benchmarks", "scripts", "spaces"):
        for file in sorted((ROOT / folder).rglob("*.py")):
            for module, name in imported(file):
                if name and module.startswith("demo_t2v"):
                    found = importlib.import_module(module)
                    assert hasattr(found, name) or find_spec(f"{module}.{name}"), file


def test_errors_for_bad_input_share_one_base():
    """The CLI exits with code 2 for UserError and with code 1 for any other error."""
    derived = [
        node.name
        for file in SOURCES
        if "ValueError" in file.read_text("utf-8")
        for node in iter_statements(file)
        if isinstance(node, ast.ClassDef) and "ValueError" in map(ast.unparse, node.bases)
    ]
    assert derived == ["UserError"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "needed", "unwanted"),
    [
        (HELP, "typer", HEAVY),
        ("import demo_t2v.inference.model_loading, demo_t2v.pipeline", "diffusers", OPTIONAL),
        (SYNTHETIC, "numpy", {"torch"}),
        ("import demo_t2v.backbones.specs", "demo_t2v.backbones.specs", {"torch"}),
        ("import demo_t2v.losses.motion", "torch", {"diffusers", "transformers"}),
        ("import demo_t2v.inference.backends.ray_supervision", "demo_t2v", HEAVY),
        ("import demo_t2v.inference.backends.ray_data", "demo_t2v", {"torch"}),
    ],
    ids=[
        "help and usage errors",
        "generating",
        "synthetic datasets",
        "backbone specs",
        "losses",
        "retry limit",
        "Ray actor before it counts its attempt",
    ],
)
def test_heavy_packages_are_not_imported(code: str, needed: str, unwanted: set[str]):
    done = run(sys.executable, "-c", f"import sys\n{code}\nprint(*sys.modules, file=sys.stderr)")
    assert done.returncode == 0, done.stderr
    found = set(done.stderr.split())
    assert needed in found
    assert not unwanted & found


def test_tests_import_no_test_module_and_no_private_name():
    modules = {file.stem for file in TESTS if file.stem.startswith(("test_", "conftest"))}
    found = [
        f"{file.name} imports {module}.{name}"
        for file in TESTS
        for module, name in imported(file)
        if module.partition(".")[0] in modules
        or (
            module.startswith("demo_t2v")
            and re.search(r"(^|\.)_(?!_|compat\b)", f"{module}.{name}")
        )
    ]
    assert not found
