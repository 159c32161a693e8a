"""Cuts the overhead that the libraries add to a tiny model. No code of this package is replaced."""

import io
import pickle
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

MAX_CACHED_BYTES = 1 << 20


def snapshot(value: Any) -> Callable[[], Any]:
    """Return a function that copies a model several times faster than `deepcopy`."""
    import torch

    tensors = []

    class Pickler(pickle.Pickler):
        def persistent_id(self, item: Any) -> tuple[int, bool, bool] | None:
            if type(item) not in (torch.Tensor, torch.nn.Parameter):
                return None
            tensors.append(item.detach().clone())
            return len(tensors) - 1, type(item) is torch.nn.Parameter, item.requires_grad

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, key: tuple[int, bool, bool]) -> torch.Tensor:
            index, is_parameter, requires_grad = key
            tensor = tensors[index].clone()
            return torch.nn.Parameter(tensor, requires_grad) if is_parameter else tensor

    stream = io.BytesIO()
    Pickler(stream).dump(value)
    return lambda: Unpickler(io.BytesIO(stream.getvalue())).load()


def cache_loading(from_pretrained: Callable[..., Any]) -> classmethod:
    """Return a copy of the earlier result if the arguments and the files' bytes are the same."""
    snapshots = {}

    def load(kind: type, folder: str | Path, **options: Any) -> Any:
        files = sorted(Path(folder).glob("*"))
        is_small = all(file.is_file() and file.stat().st_size < MAX_CACHED_BYTES for file in files)
        if not files or not is_small:
            return from_pretrained(kind, folder, **options)
        key = kind, repr(options), *((file, file.read_bytes()) for file in files)
        if key not in snapshots:
            snapshots[key] = snapshot(from_pretrained(kind, folder, **options))
        return snapshots[key]()

    return classmethod(load)


@pytest.fixture(scope="module")
def cached_loading() -> Iterator[None]:
    """Load each tiny model once. Not for tests of memory use, mapped files or tied weights."""
    from diffusers import ModelMixin
    from transformers import PreTrainedModel

    with pytest.MonkeyPatch.context() as patch:
        for kind in (ModelMixin, PreTrainedModel):
            patch.setattr(kind, "from_pretrained", cache_loading(kind.from_pretrained.__func__))
        yield


@pytest.fixture(scope="module")
def quick_models(cached_loading: None) -> Iterator[None]:  # noqa: ARG001
    """Also turn off oneDNN, whose setup takes longer than a tiny convolution.

    The rounding then differs from that of subprocesses and session fixtures.
    """
    import torch

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.backends.mkldnn, "enabled", False)
        yield
