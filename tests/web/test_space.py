"""The page as a Hugging Face Space, and its time and errors on ZeroGPU."""

import json
import re
import runpy
import subprocess
import sys
import tempfile
import tomllib
from dataclasses import replace
from http.server import BaseHTTPRequestHandler
from importlib.metadata import version
from urllib.request import urlopen

import gradio as gr
import pytest
import yaml
from packaging.requirements import Requirement

from demo_t2v.model_zoo.memory import Network
from demo_t2v.model_zoo.resolve import resolve
from demo_t2v.web import zero_gpu
from demo_t2v.web.request import SETTINGS, GenerationRequest
from helpers.http_server import serve
from helpers.program import ENVIRONMENT, PYTHON, ROOT
from helpers.reference_packages import FOLDER, needs_references

OPTIONS = dict(zip(SETTINGS, (7, 1, 50, 16, 256, 256, 8, 9.0), strict=True))
REQUEST = GenerationRequest("generate", "a car falls", "", OPTIONS)


def test_the_space_serves_the_page(tmp_path, tiny_folder, monkeypatch):
    monkeypatch.setenv("DEMO_MODEL", str(tiny_folder))
    monkeypatch.setenv("GRADIO_TEMP_DIR", str(tmp_path))  # the program sets it for good
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setitem(sys.modules, "spaces", None)  # ZeroGPU's, not the folder
    monkeypatch.setattr(gr.Blocks, "block_thread", lambda _: None)  # it waits for Ctrl-C
    page = runpy.run_path(str(ROOT / "spaces" / "app.py"), run_name="__main__")["page"]
    with urlopen(f"{page.local_url}config", timeout=60) as answer:
        assert answer.status == 200
    page.close(verbose=False)


def test_the_spaces_front_matter_is_what_the_tests_ran_with():
    text = (ROOT / "spaces" / "README.md").read_text(encoding="utf-8")
    _, front, body = text.split("---\n", 2)
    matter = yaml.safe_load(front)
    assert matter["sdk"] == "gradio"
    assert matter["sdk_version"] == version("gradio")
    assert f"gradio=={version('gradio')}" in (ROOT / "constraints.txt").read_text().splitlines()
    assert matter["license"] == "mit"
    assert (ROOT / "spaces" / matter["app_file"]).is_file()
    assert len(matter["short_description"]) <= 60  # the hub takes no longer one
    assert matter["models"]
    assert "# DEMO" in body


def test_the_spaces_requirements_are_the_packages_own():
    """The Space brings the package as a folder, so pip does not see what it needs."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    wanted = {Requirement(line).name: Requirement(line) for line in project["dependencies"]}
    lines = (ROOT / "spaces" / "requirements.txt").read_text().splitlines()
    assert {Requirement(line).name: Requirement(line) for line in lines} == wanted


def test_the_built_in_model_asks_zero_gpu_for_little_time():
    options = OPTIONS | {"num_inference_steps": 8, "width": 128, "height": 128}
    assert zero_gpu.gpu_seconds(resolve("sprites"), replace(REQUEST, options=options)) < 20


def test_the_time_on_zero_gpu_grows_with_the_request(monkeypatch):
    published = Network("unet", "DemoUNet", 1_684_862_980, 0, {})
    monkeypatch.setattr(zero_gpu, "read_networks", lambda _: {"unet": published})
    model = resolve("sprites")
    seconds = zero_gpu.gpu_seconds(model, REQUEST)
    assert 15 < seconds < 60  # ZeroGPU's default
    for name in ("repeat_times", "num_inference_steps", "num_frames", "width", "height"):
        more = REQUEST.options | {name: 2 * REQUEST.options[name]}
        assert zero_gpu.gpu_seconds(model, replace(REQUEST, options=more)) > 1.2 * seconds, name
    grid = replace(REQUEST, tab="grid", prompt="a car\na frog", motion_prompt="falls\ngrows")
    four = replace(REQUEST, options=REQUEST.options | {"repeat_times": 4})
    assert zero_gpu.gpu_seconds(model, grid) == zero_gpu.gpu_seconds(model, four)


class DeviceServer(BaseHTTPRequestHandler):
    """ZeroGPU's server: it gives `gpus` GPUs, then the visitor has no time left."""

    gpus = 3

    def do_POST(self):
        answer, code = {}, 200
        headers = {"X-Authenticated": "regular", "Content-Type": "application/json"}
        if self.path.startswith("/schedule?"):
            answer = {"idle": False, "nvidiaIndex": 0, "nvidiaUUID": "", "allowToken": "token"}
            if not DeviceServer.gpus:
                answer, code = {"left": 12, "wait": 3600}, 429
            DeviceServer.gpus -= 1
        body = json.dumps(answer).encode()
        self.send_response(code)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.mark.slow
@needs_references
def test_a_visitor_of_zero_gpu_reads_the_whole_error(tmp_path, tiny_folder):
    """Each generation has a process of its own, which only a `gr.Error` leaves with its message."""
    (tmp_path / "spaces").symlink_to(FOLDER / "spaces")
    with serve(DeviceServer) as address:
        own = {"SPACES_ZERO_GPU": "true", "SPACES_ZERO_DEVICE_API_URL": address}
        own |= {"DEMO_MODEL": str(tiny_folder), "TMPDIR": str(tmp_path)}
        own["PYTHONPATH"] = f"{tmp_path}:{ROOT / 'src'}:{ROOT / 'tests'}"
        words = [PYTHON, "-m", "helpers.zero_gpu"]
        done = subprocess.run(words, env=ENVIRONMENT | own, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    video, *errors = re.findall(r"<p role=.*?>(.*)</p>", done.stdout)
    assert video.startswith("1 video in")
    assert errors == [
        "cache: HeunDiscreteScheduler calls the network several times a step; take a scheduler of "
        "order 1, such as dpm++",
        "Not enough memory: choose fewer videos, frames or pixels.",
        "You have exceeded your free ZeroGPU quota (16s requested vs. 12s left). "
        "Try again in 1:00:00.",
    ]
