"""Visitors see neither the server's folders nor its password."""

import json

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.core.base_paths import ASSETS_FOLDER
from demo_t2v.web.page import build_page
from demo_t2v.web.server import open_session
from demo_t2v.web.theme import get_launch_options
from helpers import in_process
from helpers.sensitive_model import save_random_lora, save_sensitive_model


@pytest.fixture(autouse=True)
def _restore_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("GRADIO_TEMP_DIR", str(tmp_path))


def test_page_and_commands_name_a_model_without_its_folders(tmp_path):
    model, lora = (
        save_sensitive_model(tmp_path / "alice/mine"),
        save_random_lora(tmp_path / "alice/a"),
    )
    session = open_session(
        InferenceConfig(model=str(model), lora=str(lora), device="cpu"), tmp_path
    )
    page = json.dumps(build_page(session).get_config_file(), default=str)
    values = session.limits.get_initial_values(seed=1, num_inference_steps=1)
    *_, result = session.generate(session.limits.read_form("generate", "a car", "", *values))
    assert "--model=mine" in result.command
    assert "alice" not in page + result.command


def test_examples_hide_the_installation_path(tmp_path):
    session = open_session(InferenceConfig(model="tiny", device="cpu"), tmp_path)
    page = json.dumps(build_page(session).get_config_file(), default=str)
    assert json.dumps(str(ASSETS_FOLDER))[1:-1] not in page
    assert "allowed_paths" not in get_launch_options()


def test_login_comes_from_the_environment(tmp_path, monkeypatch):
    options = {}
    monkeypatch.setattr("demo_t2v.web.server.serve", lambda *_, **given: options.update(given))
    monkeypatch.setenv("DEMO_T2V_AUTH", "ada:love:lace")
    assert in_process.run(tmp_path, "web").returncode == 0
    assert options["auth"] == ("ada", "love:lace")
