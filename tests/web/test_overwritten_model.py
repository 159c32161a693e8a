"""The web UI shows no video of weights that were overwritten under the server."""

import shutil

from demo_t2v.config import InferenceConfig
from demo_t2v.web.server import open_session
from helpers.systems import needs_posix
from helpers.web_events import create_page, submit
from helpers.weight_edits import flip_bit


@needs_posix("writing to a memory-mapped file")
def test_visitor_reads_that_the_model_has_changed(tmp_path, flat_folder, monkeypatch, caplog):
    monkeypatch.setenv("GRADIO_TEMP_DIR", str(tmp_path))
    model = shutil.copytree(flat_folder, tmp_path / "model")
    weights = model / "unet/diffusion_pytorch_model.safetensors"
    config = InferenceConfig(device="cpu", model=str(model), num_frames=2)
    page = create_page(open_session(config, tmp_path))
    weights.touch()
    assert "Restart the server" not in submit(page)
    videos = {*tmp_path.rglob("*.mp4")}
    assert videos
    flip_bit(weights)
    status = submit(page)
    assert "Restart the server" in status
    assert str(tmp_path) not in status
    assert {*tmp_path.rglob("*.mp4")} == videos
    assert "Traceback" not in caplog.text
