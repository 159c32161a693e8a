"""Wan and LTX honor an input or raise an error."""

import math

import pytest
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from transformers import PreTrainedTokenizerFast

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ModelError, MotionPromptError
from demo_t2v.motion_pipelines import LTX2MotionPipeline, LTXMotionPipeline
from demo_t2v.weights import memory
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.backbone_runs import save_wan
from helpers.tiny_ltx2 import ltx2_components, save_ltx2
from helpers.tiny_video_models import ltx_components


def test_prompt_in_an_unknown_script_is_refused():
    pipe = LTXMotionPipeline(**ltx_components())
    pipe.check_readable("一只狗在跑")  # this tokenizer reads bytes
    words = Tokenizer(WordLevel({"<unk>": 0, "a car": 1}, "<unk>"))
    pipe.tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, unk_token="<unk>")
    for arguments in ({"prompt": "一只狗在跑"}, {"prompt": "a car", "motion_prompt": "向左跑"}):
        with pytest.raises(MotionPromptError, match="English"):
            pipe(**arguments)
    pipe.check_readable("a car with the sign 停")


def test_distilled_schedule_cannot_be_replaced():
    with pytest.raises(ValueError, match="`distilled`"):
        LTX2MotionPipeline(**ltx2_components())("a dog", distilled=True, sigmas=[1.0, 0.5])


def test_false_rules_out_a_lossy_option(tmp_path, monkeypatch):
    def estimate(_networks, _request, plan, _device):
        return 1 if plan.fp8 else 10**12

    monkeypatch.setattr(memory, "estimate_peak_memory", estimate)
    model = resolve(str(save_wan(tmp_path, experts=1)))
    config = model.resolve_config(InferenceConfig(max_memory="1GB", device="cpu"))
    assert memory.select_plan(model, config, 1)[0].fp8
    with pytest.raises(ModelError):
        memory.select_plan(model, config.model_copy(update={"fp8": False}), 1)


def test_video_with_invalid_audio_is_kept_but_fails(tmp_path, monkeypatch):
    model = save_ltx2(tmp_path / "model")
    vocoder = type(ltx2_components()["vocoder"])
    forward = vocoder.forward
    monkeypatch.setattr(vocoder, "forward", lambda *args: forward(*args) * math.nan)
    size = ("--height", 64, "--width", 64, "--frames", 9, "--steps", 1)
    done = in_process.run(tmp_path, "generate", "a dog", "--model", model, *size, "--out", "out")
    assert done.returncode == 1
    assert "audio" in done.stderr
    assert len([*tmp_path.glob("out/*.mp4")]) == 1
