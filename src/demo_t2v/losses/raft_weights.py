"""Locate, download and read the weights of torchvision's RAFT models."""

from __future__ import annotations

import pickle
import socket
from http.client import HTTPException
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from demo_t2v.core.errors import UserError
from demo_t2v.core.path_checks import describe_os_error
from demo_t2v.core.progress import report_phase
from demo_t2v.core.weight_files import check_legacy_format, check_weight_file

URL: Final = "https://download.pytorch.org/models/raft_small_C_T_V2-01064c6d.pth"
"""URL of torchvision's default `raft_small` weights. The file name ends with the first digits of
the file's SHA-256 checksum."""
_TIMEOUT: Final = 15.0
"""Socket timeout in seconds. Without a timeout, the download would hang for minutes behind a
firewall that drops packets."""


def get_default_weights_path() -> Path:
    """Return the path at which torchvision caches the default weights, under `TORCH_HOME`."""
    return Path(torch.hub.get_dir(), "checkpoints", URL.rpartition("/")[2])


def download_default_weights() -> Path:
    """Download the default weights (4 MB) unless they are cached, and return their path.

    Raises:
        UserError: If the download fails or its checksum does not match.
    """
    file = get_default_weights_path()
    if file.is_file():
        return file
    checksum = file.stem.rpartition("-")[2]
    previous_timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(_TIMEOUT)  # torch.hub has no timeout option
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        with report_phase("downloading RAFT's weights"):
            torch.hub.download_url_to_file(URL, str(file), checksum, progress=False)
    except (OSError, HTTPException, RuntimeError) as error:
        reason = getattr(error, "reason", error)  # unwrap URLError
        raise UserError(
            f"Could not download RAFT's weights to {file.parent} ({reason}). Run `demo-t2v "
            f"download raft` when you are online, or fetch {URL} yourself and train with "
            "raft_weights=FILE. To train without RAFT, set flow=lucas_kanade flow_resolution=32."
        ) from None
    finally:
        socket.setdefaulttimeout(previous_timeout)
    return file


def read_weights(file: Path) -> dict[str, Tensor]:
    """Read a state dict, or return an empty dict if the file does not contain one.

    Raises:
        UserError: If the file cannot be opened.
    """
    check_weight_file(file, UserError)
    try:
        stream = file.open("rb")
    except OSError as error:
        raise UserError(f"Cannot read {file} ({describe_os_error(error, file)}).") from None
    with stream:
        try:
            state = torch.load(stream, map_location="cpu", weights_only=True)
        except (
            OSError,
            RuntimeError,
            TypeError,
            LookupError,
            EOFError,
            pickle.UnpicklingError,
        ) as error:
            check_legacy_format(file, error, UserError)
            return {}
    return state if isinstance(state, dict) else {}
