"""Visitors read why their request is refused, but no text that may hold a path of the server."""

from unittest.mock import Mock

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ConfigError, MotionPromptError, SpeedError, UserError, VideoError
from demo_t2v.web.error_messages import SERVER_ERROR, format_error_message
from demo_t2v.web.server import open_session
from helpers.backbone_runs import save_wan
from helpers.web_events import create_page, submit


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
        list(session.generate(session.read_form(None, "decompose", "a dog", motion, *values)))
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
    error = MotionPromptError(reason, remedy="Remove --speed.")
    assert format_error_message(error) == reason


@pytest.mark.parametrize(
    "kind", [RuntimeError, OSError, OverflowError, UserError, ConfigError, SpeedError, VideoError]
)
def test_other_errors_become_a_fixed_sentence(kind):
    assert format_error_message(kind("Cannot read /home/o'brien/m.bin")) == SERVER_ERROR


def test_a_refusal_before_the_queue_names_no_folder(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("GRADIO_TEMP_DIR", str(tmp_path))
    model = save_wan(tmp_path / "Doe, Jane" / "Wan", 1)
    session = open_session(InferenceConfig(device="cpu", model=str(model)), tmp_path)
    request = session.read_form(None, "generate", "a", "", *session.limits.get_initial_values())
    request.options["scheduler"] = "lcm"
    with pytest.raises(UserError) as error:
        session.get_model(None).check_request(request)
    assert format_error_message(error.value).startswith("Wan does not support the scheduler")

    monkeypatch.setattr(session, "read_form", Mock(side_effect=VideoError(f"Cannot read {model}")))
    status = submit(create_page(session))
    assert "log has the details" in status
    assert "Jane" not in status
    assert str(model) in caplog.text
