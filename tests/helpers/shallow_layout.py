"""Official files with a two-level UNet, for tests of workflows rather than of the conversion.

Run this module in place of `demo-t2v` to convert such files in a subprocess.
"""

from pathlib import Path
from typing import Any

import pytest

from demo_t2v.cli import main
from demo_t2v.models.unet import DemoUNet
from demo_t2v.weights.convert import key_maps
from helpers import published_layout
from helpers.published_layout import BASE, DEMO

SIZES = {"block_out_channels": (64, 64), "attention": (True, False), "layers_per_block": 1}
REPOSITORIES = {"ali-vilab/modelscope-damo-text-to-video-synthesis": BASE, "Ryan-PR/DEMO": DEMO}


def _build_unet(**options: Any) -> DemoUNet:
    return DemoUNet(**options | SIZES)


def use_shallow_unet(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `write_published` write the shallow UNet, and make the converter expect it."""
    monkeypatch.setattr(published_layout, "DemoUNet", _build_unet)
    monkeypatch.setattr(key_maps, "DemoUNet", _build_unet)


def write_repositories(hub: Path) -> None:
    """Write both official repositories for `FolderHub`, in the current layout."""
    for repository, names in REPOSITORIES.items():
        (hub / repository).mkdir(parents=True)
        published_layout.write_published(hub / repository, *names)


if __name__ == "__main__":
    use_shallow_unet(pytest.MonkeyPatch())
    main()
