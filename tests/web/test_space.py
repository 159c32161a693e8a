"""Tests for the Hugging Face Space, including its ZeroGPU time estimates and error messages."""

import json
import re
import runpy
import shutil
import subprocess
import sys
import tempfile
import tomllib
from dataclasses import replace
from http.server import BaseHTTPRequestHandler
from urllib.request import urlopen

import gradio as gr
import pytest
import yaml
from packaging.requirements import Requirement

from demo_t2v.backbones.activations import ComponentInfo
from demo_t2v.web import zero_gpu
from demo_t2v.web.request import BASIC_FIELDS, GenerationRequest
from demo_t2v.weights.resolve import resolve
from helpers.http_server import serve
from helpers.program import ENVIRONMENT, PYTHON, ROOT, build_python_path
from helpers.reference_packages import FOLDER, needs_references
from helpers.systems import link_or_copy

OPTIONS = dict(zip(BASIC_FIELDS, (7, 1, 50, 16, 256, 256, 8, 9.0), strict=True))
REQUEST = GenerationRequest("generate", "a car falls", "", OPTIONS)


@pytest.mark.slow
@pytest.mark.parametrize("custom_model", [True, False])
def test_the_space_serves_the_web_ui(tmp_path, flat_folder, monkeypatch, custom_model):
    monkeypatch.setenv("DEMO_MODEL", str(flat_folder) if custom_model else "")
    monkeypatch.setenv("GRADIO_TEMP_DIR", str(tmp_path))  # restores what the app overwrites
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setitem(sys.modules, "spaces", None)  # hides both the package and our folder
    monkeypatch.setattr(gr.Blocks, "block_thread", lambda _: None)  # would wait for Ctrl-C
    app = runpy.run_path(str(ROOT / "spaces" / "app.py"), run_name="__main__")
    page, session = app["page"], app["session"]
    assert session.config.model == (str(flat_folder) if custom_model else "tiny")
    assert bool(session.selectable) != custom_model
    with urlopen(f"{page.local_url}config", timeout=60) as response:
        assert response.status == 200
    page.close(verbose=False)


def test_front_matter_matches_the_pinned_gradio_version():
    text = (ROOT / "spaces" / "README.md").read_text(encoding="utf-8")
    _, front, body = text.split("---\n", 2)
    matter = yaml.safe_load(front)
    assert matter["sdk"] == "gradio"
    pins = (ROOT / "constraints.txt").read_text("utf-8").splitlines()
    assert f"gradio=={matter['sdk_version']}" in pins
    assert matter["license"] == "mit"
    assert (ROOT / "spaces" / matter["app_file"]).is_file()
    assert len(matter["short_description"]) <= 60  # the Hub's limit
    assert matter["models"]
    assert "# DEMO" in body


def test_requirements_match_the_package_dependencies():
    """The package is uploaded as a folder, so pip does not install its dependencies."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    wanted = {Requirement(line).name: Requirement(line) for line in project["dependencies"]}
    lines = (ROOT / "spaces" / "requirements.txt").read_text("utf-8").splitlines()
    assert {Requirement(line).name: Requirement(line) for line in lines} == wanted


def test_built_in_models_request_little_gpu_time():
    options = OPTIONS | {"num_inference_steps": 8, "width": 128, "height": 128}
    assert zero_gpu.estimate_gpu_seconds(resolve("sprites"), replace(REQUEST, options=options)) < 20
    routed = replace(REQUEST, options=options, model="sprites")
    assert zero_gpu.estimate_gpu_seconds(resolve("tiny"), routed) < 20


def test_gpu_time_is_estimated_after_the_weights_are_deleted(tmp_path, flat_folder):
    model = resolve(str(shutil.copytree(flat_folder, tmp_path / "model")))
    expected = zero_gpu.estimate_gpu_seconds(model, REQUEST)
    estimate = zero_gpu.make_duration_estimator(model)
    for file in model.folder.glob("*/*.safetensors"):
        file.unlink()
    assert estimate(REQUEST) == expected


def test_gpu_time_grows_with_the_request(monkeypatch):
    official = ComponentInfo("unet", "DemoUNet", 1_684_862_980, 0, {})
    monkeypatch.setattr(zero_gpu, "read_component_infos", lambda _: {"unet": official})
    model = resolve("sprites")
    seconds = zero_gpu.estimate_gpu_seconds(model, REQUEST)
    assert 15 < seconds < 60  # ZeroGPU's default
    for name in ("repeat_times", "num_inference_steps", "num_frames", "width", "height"):
        more = REQUEST.options | {name: 2 * REQUEST.options[name]}
        assert (
            zero_gpu.estimate_gpu_seconds(model, replace(REQUEST, options=more)) > 1.2 * seconds
        ), name
    grid = replace(REQUEST, tab="grid", prompt="a car\na frog", motion_prompt="falls\ngrows")
    four = replace(REQUEST, options=REQUEST.options | {"repeat_times": 4})
    assert zero_gpu.estimate_gpu_seconds(model, grid) == zero_gpu.estimate_gpu_seconds(model, four)


@pytest.mark.parametrize(
    ("changes", "frames"),
    [
        ({}, 2 * 2 * 16),  # steps x predictions x frames
        ({"bypass_guidance_scale": 1.0}, 2 * 3 * 16),
        ({"num_frames": 17}, 2 * 2 * 32),
        ({"scheduler": "heun"}, 3 * 2 * 16),
    ],
)
def test_gpu_time_counts_every_denoised_frame(monkeypatch, changes, frames):
    monkeypatch.setattr(zero_gpu, "_THROUGHPUT", OPTIONS["width"] * OPTIONS["height"])
    monkeypatch.setattr(zero_gpu, "_STEP_SECONDS", 0)
    request = replace(REQUEST, options=OPTIONS | {"num_inference_steps": 2} | changes)
    assert zero_gpu.estimate_gpu_seconds(resolve("sprites"), request, 1) == 15 + frames


class DeviceServer(BaseHTTPRequestHandler):
    """A mock ZeroGPU scheduler that grants `gpus` requests and then reports an exhausted quota."""

    gpus = 2  # an invalid request is refused before it takes a GPU

    def do_POST(self):
        response, code = {}, 200
        headers = {"X-Authenticated": "regular", "Content-Type": "application/json"}
        if self.path.startswith("/schedule?"):
            response = {"idle": False, "nvidiaIndex": 0, "nvidiaUUID": "", "allowToken": "token"}
            if not DeviceServer.gpus:
                response, code = {"left": 12, "wait": 3600}, 429
            DeviceServer.gpus -= 1
        body = json.dumps(response).encode()
        self.send_response(code)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.mark.slow
@needs_references
def test_zero_gpu_errors_reach_the_visitor(tmp_path, flat_folder):
    """Each generation runs in a worker process, which passes on only the messages of `gr.Error`."""
    link_or_copy(tmp_path / "spaces", FOLDER / "spaces")
    with serve(DeviceServer) as address:
        variables = {"SPACES_ZERO_GPU": "true", "SPACES_ZERO_DEVICE_API_URL": address}
        variables |= {"DEMO_MODEL": str(flat_folder), "TMPDIR": str(tmp_path)}
        variables["PYTHONPATH"] = build_python_path(tmp_path, ROOT / "src", ROOT / "tests")
        command = [PYTHON, "-m", "helpers.zero_gpu"]
        done = subprocess.run(command, env=ENVIRONMENT | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    video, *errors = re.findall(r"<p role=.*?>(.*)</p>", done.stdout)
    assert video.startswith("1 video in")
    named = [
        "^The step cache.*HeunDiscreteScheduler",
        "^Out of memory",
        "^You have exceeded.*12s left",
    ]
    for pattern, error in zip(named, errors, strict=True):
        assert re.search(pattern, error)
