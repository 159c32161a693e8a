"""An error keeps its reason when the web UI omits its remedy."""

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import UserError
from demo_t2v.web.server import open_session
from demo_t2v.web.session import format_error_message
from helpers.backbone_runs import save_wan


@pytest.mark.parametrize(
    ("server", "form", "motion", "shown"),
    [
        (
            {},
            {"motion_guidance_scale": 9.0},
            "",
            ["guidance", "motion prompt"],
        ),
        (
            {"scheduler": "euler", "timestep_spacing": "linspace"},
            {"scheduler": "unipc"},
            "",
            ["timestep spacing", "euler or heun"],
        ),
        ({}, {}, "--ar 16:9 " + "a " * 600, ["Shorten it"]),
    ],
    ids=["guidance", "spacing", "prompt"],
)
def test_visitors_see_the_reason(tmp_path, monkeypatch, server, form, motion, shown):
    monkeypatch.setenv("GRADIO_TEMP_DIR", str(tmp_path))
    config = InferenceConfig(device="cpu", model=str(save_wan(tmp_path / "Wan", 1)), **server)
    session = open_session(config, tmp_path)
    size = {"num_frames": 5, "width": 32, "height": 32, "num_inference_steps": 1}
    values = session.limits.get_initial_values(seed=7, **size, **form)
    with pytest.raises(UserError) as error:
        list(session.generate(session.limits.read_form("decompose", "a dog", motion, *values)))
    message = format_error_message(error.value)
    assert [part for part in shown if part not in message] == []
    assert "--" not in message.replace("--ar", "")


@pytest.mark.parametrize(
    "reason",
    [
        "The motion prompt 'a dog, --ar 16:9' is too long.",
        "The model's limit cuts \"it's red. Use --ar 1:1\" short.",
        "--speed 3px needs a motion that travels.",
        "The prompt is too long: a dog --ar 16:9.",
    ],
)
def test_only_the_advice_is_removed(reason):
    error = UserError(reason, remedy="Remove --speed.")
    assert format_error_message(error) == f"Generation failed: {reason}"
