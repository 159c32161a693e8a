"""A loaded model serves other LoRAs and schedulers, and gives the same videos as a fresh one."""

from unittest.mock import patch

import numpy as np
import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import UserError
from demo_t2v.inference import model_loading
from demo_t2v.weights.resolve import resolve_for_config
from helpers import loras
from helpers.backbone_runs import RECIPE, SIZE, run, save_wan, wide_transformer
from helpers.community_files import save_lora
from helpers.variations import extended


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """A folder for each model family, with a model and the LoRAs `0` and `1`."""
    root = tmp_path_factory.mktemp("reuse")
    loras.make_pipeline().save_pretrained(root / "demo/model")
    save_wan(root / "wan/model")
    for seed in (0, 1):
        loras.make_adapted(seed).save_lora_weights(root / f"demo/{seed}")
        (root / f"wan/{seed}").mkdir()
        save_lora(root / f"wan/{seed}/lora.safetensors", wide_transformer(), seed)
    return root


def load(family, loaded=None, **options):
    sizes = RECIPE | SIZE if family == "wan" else {"num_frames": 2, "num_inference_steps": 3}
    config = InferenceConfig(model="model", device="cpu", **sizes | options)
    return model_loading.plan_and_load(resolve_for_config(config), config, loaded=loaded)


@pytest.mark.parametrize(
    ("family", "offload"),
    [
        ("demo", "none"),
        extended("wan", "none"),
        pytest.param("wan", "group", marks=pytest.mark.slow),
    ],
)
@loras.cpu_as_accelerator
def test_reused_model_equals_a_fresh_one(root, family, offload, monkeypatch):
    monkeypatch.chdir(root / family)
    monkeypatch.setattr("demo_t2v.weights.loading.check_offload", lambda *_: None)
    changes = [{"lora": "0"}, {"lora": "1"}, {"lora": ["0", "1"], "lora_strength": 0.5}, {}]
    changes += [{"scheduler": "euler"}, {"lora": "0", "lora_strength": 2}]
    expected = [run(load(family, offload=offload, **options)) for options in changes]
    assert len({video.tobytes() for video in expected}) == len(changes)
    loaded = {}
    with patch.object(model_loading, "load_runner", wraps=model_loading.load_runner) as loads:
        for options, video in zip(changes, expected, strict=True):
            assert np.array_equal(run(load(family, loaded, offload=offload, **options)), video)
    assert loads.call_count == 1


def test_refused_lora_leaves_no_other_lora_behind(root, monkeypatch):
    monkeypatch.chdir(root / "demo")
    loaded = {}
    plain = run(load("demo", loaded))
    with pytest.raises(UserError):
        load("demo", loaded, lora=["0", "../wan/0"])
    assert np.array_equal(run(load("demo", loaded)), plain)
