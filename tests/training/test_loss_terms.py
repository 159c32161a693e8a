"""Tests that the training run follows from the table of loss terms."""

import pytest

from demo_t2v.core.errors import ConfigError
from demo_t2v.losses import objective
from demo_t2v.losses.objective import LOSS_TERMS, LossTerm, Needs
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.networks import check_config
from helpers.datasets import configure
from helpers.stages import prepared_task

pytestmark = pytest.mark.usefixtures("cached_loading")

WITHOUT_TERMS = [f"{term.weight_key}=0" for term in LOSS_TERMS]


class ExtendedConfig(DenoiserTrainConfig):
    new_weight: float = 0.5


def add_term(monkeypatch, config, compute, needs):
    """Add a term to the table, and return the config with its weight."""
    monkeypatch.setattr(
        objective, "LOSS_TERMS", (*LOSS_TERMS, LossTerm("new_weight", compute, needs))
    )
    return ExtendedConfig.model_construct(**dict(config))


def test_every_weight_in_the_config_has_a_term():
    keys = {key for key in DenoiserTrainConfig.model_fields if key.endswith("_weight")}
    assert keys == {term.weight_key for term in LOSS_TERMS}


@pytest.mark.parametrize("need", [Needs.FLOW, Needs.IMAGE, Needs.ATTENTION_MAPS])
def test_new_term_receives_only_the_inputs_that_it_needs(world, tmp_path, monkeypatch, need):
    received = []

    def compute(inputs):
        optional = {
            Needs.FLOW: inputs.batch.flow,
            Needs.IMAGE: inputs.batch.image,
            Needs.ATTENTION_MAPS: inputs.output.attention_maps or None,
        }
        received.extend(name for name, value in optional.items() if value is not None)
        return inputs.noisy.new_tensor(3.0)

    config = configure(world, tmp_path, "sprites", "latents=null", *WITHOUT_TERMS)
    task = prepared_task(add_term(monkeypatch, config, compute, need))
    loss, metrics = task.loss(task.batch(range(1)))
    assert received == [need]
    assert metrics == {"diffusion": pytest.approx(loss.item() - 1.5), "new": 3}


@pytest.mark.parametrize(
    ("need", "option"),
    [
        (Needs.VIDEO, "stills=true"),
        (Needs.VIDEO, "num_frames=1"),
        (Needs.FLOW, "frame_interval=2"),
        (Needs.FLOW, "num_frames=1"),
    ],
)
def test_config_without_the_frames_for_a_new_term_is_refused(
    world, tmp_path, monkeypatch, need, option
):
    config = configure(world, tmp_path, "sprites", option, *WITHOUT_TERMS)
    with pytest.raises(ConfigError, match="`new_weight`"):
        check_config(add_term(monkeypatch, config, None, need))
