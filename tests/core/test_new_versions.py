"""Behavior that newer versions of Python and torch have changed, simulated on any version."""

import errno
import os
import pickle
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

from demo_t2v.core.errors import UserError
from demo_t2v.core.launch import exit_process
from demo_t2v.evaluation.extractors.inception import InceptionV3
from demo_t2v.evaluation.extractors.video_encoders import I3D
from demo_t2v.loaders.lora.files import find_lora_file
from demo_t2v.loaders.sources import find_file
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.convert.files import read_torch_file
from demo_t2v.weights.resolve import resolve
from helpers.tiny_i3d import write_tiny_i3d


def test_exit_does_not_freeze_the_objects_of_triton(monkeypatch):
    monkeypatch.setitem(sys.modules, "triton", Mock())
    monkeypatch.setattr("gc.freeze", Mock(side_effect=AssertionError))
    with pytest.raises(SystemExit):
        exit_process(0)


def test_i3d_loads_without_the_public_torchscript_api(tmp_path, monkeypatch):
    monkeypatch.delattr(torch.jit, "load", raising=False)
    frames = torch.zeros(2, 8, 8, 3, dtype=torch.uint8).numpy()
    assert I3D(write_tiny_i3d(tmp_path / "i3d.pt")).extract(frames).tolist() == [[-1] * 6]


@pytest.mark.parametrize("read", [InceptionV3, read_torch_file, DemoPipeline.lora_state_dict])
@pytest.mark.parametrize("is_legacy", [True, False])
def test_refused_legacy_format_is_not_called_corrupt(tmp_path, monkeypatch, read, is_legacy):
    file = tmp_path / "weights.pt"
    file.write_text("some text")
    if is_legacy:
        torch.save({"weight": torch.ones(1)}, file, _use_new_zipfile_serialization=False)
    if torch.__version__ < "2.16":
        refusal = pickle.UnpicklingError("a checkpoint that is not in the zipfile format")
        monkeypatch.setattr(torch, "load", Mock(side_effect=refusal))
    with pytest.raises(UserError) as caught:
        read(file)
    assert ("torch<2.15" in str(caught.value)) == is_legacy


@pytest.mark.parametrize("find", [resolve, find_lora_file, lambda name: find_file(name, "", [])])
def test_inaccessible_path_is_not_called_missing(tmp_path, monkeypatch, find):
    with monkeypatch.context() as patch:
        patch.setattr(Path, "is_file", os.path.isfile)  # as in Python 3.14
        patch.setattr(Path, "is_dir", os.path.isdir)
        patch.setattr(Path, "exists", os.path.exists)
        patch.setattr(Path, "stat", Mock(side_effect=OSError(errno.EACCES, "Permission denied")))
        with pytest.raises(PermissionError):
            find(str(tmp_path / "private"))
