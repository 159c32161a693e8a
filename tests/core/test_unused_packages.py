"""Preinstalled packages that the project does not use are ignored, or named with a fix."""

import sys
from importlib import import_module

import pytest
from peft import import_utils

from demo_t2v.cli.errors import handle_cli_errors
from demo_t2v.core.unused_packages import diagnose_broken_package
from demo_t2v.loaders.lora import demo as lora
from helpers import in_process
from helpers.program import ROOT, assert_one_line, run

pytestmark = pytest.mark.filterwarnings("ignore:Found an incompatible version")


def forget_packages():
    for check in (lora._prepare_peft, *vars(import_utils).values()):
        if hasattr(check, "cache_clear"):
            check.cache_clear()


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Yield a function that installs a stand-in for a package."""

    def write(name, version, code=""):
        for path, text in {
            f"{name}/__init__.py": code,
            f"{name}/version.py": f"__version__ = '{version}'",
            f"{name}-{version}.dist-info/METADATA": f"Name: {name}\nVersion: {version}\n",
        }.items():
            (tmp_path / path).parent.mkdir(exist_ok=True)
            (tmp_path / path).write_text(text)
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.setitem(sys.modules, name, None)  # restores the entry after the test
        monkeypatch.delitem(sys.modules, name)
        forget_packages()

    yield write
    forget_packages()


@pytest.mark.parametrize("package", ["torchao", "gptqmodel"])
@pytest.mark.parametrize("is_imported", [False, True])
def test_outdated_quantizer_is_hidden_only_from_peft(install, package, is_imported):
    install(package, "0.10.0")
    module = import_module(package) if is_imported else None
    lora.require_peft()  # adds a LoRA to a layer
    assert sys.modules.get(package) is module
    assert import_module(package)


def test_recent_torchao_stays_available_to_peft(install, monkeypatch):
    install("torchao", "99.0.0", "class TorchAOBaseTensor: ...")
    monkeypatch.setitem(sys.modules, "torchao.utils", import_module("torchao"))
    lora.require_peft()
    assert import_utils.is_torchao_available()


def test_broken_quantizer_is_named_before_a_run_starts(install, tmp_path):
    install("torchao", "99.0.0", "raise OSError('undefined\\nsymbol')")
    done = in_process.run(tmp_path, "train", "--clips", ROOT / "data/webvid", "num_steps=1")
    assert_one_line(done, 2, "(undefined symbol)", "pip uninstall -y torchao")
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize(
    ("code", "statement", "is_named"),
    [
        ("raise ValueError('numpy.dtype size changed')", "import sklearn", True),
        ("import a_missing_dependency", "import sklearn", True),
        ("", "from sklearn import a_new_function", True),
        ("", "import sklearn.a_new_module", True),
        ("def fit(): raise ValueError", "import sklearn; sklearn.fit()", False),
        ("", "raise ModuleNotFoundError(name='sklearn')", False),
        ("", "from torch import a_new_function", False),
    ],
)
def test_only_a_failed_import_of_an_optional_package_is_named(install, code, statement, is_named):
    install("sklearn", "1.0.0", code)
    with pytest.raises((ImportError, ValueError)) as caught:
        exec(statement)
    wrapper = RuntimeError("Failed to import diffusers.models")
    wrapper.__cause__ = caught.value
    message = diagnose_broken_package(wrapper)
    assert "pip uninstall -y scikit-learn" in message if is_named else message is None


def test_cli_names_a_broken_package(install, capsys):
    install("xformers", "0.0.33", "raise OSError('undefined symbol')")
    with pytest.raises(SystemExit, match="2"), handle_cli_errors():
        import_module("xformers")
    (line,) = capsys.readouterr().err.splitlines()
    assert "pip uninstall -y xformers" in line


def test_importing_the_package_hides_a_stale_torchaudio(install, tmp_path):
    install("torchaudio", "2.10.0+cu128", "raise OSError")
    code = "import demo_t2v, importlib.util as util; print(util.find_spec('torchaudio'))"
    done = run(tmp_path, "-c", code, command=(sys.executable,))
    assert done.stdout == "None\n"
    (line,) = done.stderr.splitlines()
    assert "pip uninstall -y torchaudio" in line
