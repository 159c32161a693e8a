"""The CLI reports an error from a Ray actor as it reports the error itself."""

import errno
import json
import sys
from traceback import format_exception

import pytest
import torch

from demo_t2v.cli.errors import handle_cli_errors
from demo_t2v.cli.memory_advice import explain_out_of_memory
from demo_t2v.core.errors import CommandStopped, ModelError, UserError
from demo_t2v.inference.backends.ray_supervision import pack_error, unpack_error


class TwoArgumentError(RuntimeError):
    """Can be pickled, but not unpickled."""

    def __init__(self, what, where):
        super().__init__(f"{what} in {where}")


class RewordingError(UserError):
    """Gains a second prefix when it is unpickled."""

    def __init__(self, name):
        super().__init__(f"Cannot read {name}")


def send(error):
    try:
        raise error
    except Exception as raised:
        return unpack_error(json.loads(json.dumps(pack_error(raised))))


def report(error, capsys):
    advice = explain_out_of_memory(lambda: "Lower it.")
    with pytest.raises(SystemExit) as end, handle_cli_errors(), advice:
        raise error
    return end.value.code, capsys.readouterr().err.removeprefix("demo-t2v: ").rstrip()


@pytest.mark.parametrize(
    ("error", "code", "line"),
    [
        (ModelError("A wrong LoRA."), 2, "A wrong LoRA."),
        (CommandStopped("Stopped.", 3), 3, "Stopped."),
        (OSError(errno.ENAMETOOLONG, "Too long", "a.mp4"), 2, "a.mp4: Too long"),
        (KeyError("unet"), 1, "KeyError: 'unet'"),
        (MemoryError(), 1, "Training ran out of memory (MemoryError). Lower it."),
        (torch.OutOfMemoryError("No VRAM"), 1, "Training ran out of memory (No VRAM). Lower it."),
        (TwoArgumentError("NaN", "the VAE"), 1, "TwoArgumentError: NaN in the VAE"),
        (
            TwoArgumentError("out of memory", "a"),
            1,
            "Training ran out of memory (out of memory in a). Lower it.",
        ),
        (RewordingError("é.gguf"), 2, "Cannot read é.gguf"),
        (type("LocalError", (OSError,), {})("The bucket is full."), 1, "The bucket is full."),
    ],
    ids=lambda value: type(value).__name__,
)
def test_line_and_exit_code_are_kept(error, code, line, capsys):
    assert report(error, capsys) == (code, line)
    assert report(send(error), capsys) == (code, line)


def test_a_program_can_catch_the_original_class():
    assert type(send(ModelError("A wrong LoRA."))) is ModelError


def test_traceback_names_the_actors_frames():
    text = "".join(format_exception(send(TwoArgumentError("NaN", "the VAE"))))
    assert "in send\n    raise error" in text
    assert text.endswith("TwoArgumentError: NaN in the VAE\n")


def test_error_class_that_only_the_actor_has(monkeypatch, capsys):
    packed = pack_error(ModelError("A wrong LoRA."))
    monkeypatch.setitem(sys.modules, ModelError.__module__, None)
    assert report(unpack_error(packed), capsys) == (2, "A wrong LoRA.")


def test_broken_optional_package_is_diagnosed(capsys):
    with pytest.raises(RuntimeError) as caught:
        exec("raise RuntimeError('wrong CUDA')", {"__name__": "xformers"})
    code, line = report(send(caught.value), capsys)
    assert code == 2
    assert all(part in line for part in ("optional package xformers", "wrong CUDA"))
