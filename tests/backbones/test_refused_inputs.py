"""Wan and LTX honor an input or raise an error."""

import pytest
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from transformers import PreTrainedTokenizerFast

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ModelError, MotionPromptError
from demo_t2v.motion_pipelines import LTXMotionPipeline
from demo_t2v.weights import memory
from demo_t2v.weights.resolve import resolve
from helpers.backbone_runs import save_wan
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


def test_false_rules_out_a_lossy_option(tmp_path, monkeypatch):
    def estimate(_networks, _request, plan, _device):
        return 1 if plan.fp8 else 10**12

    monkeypatch.setattr(memory, "estimate_peak_memory", estimate)
    model = resolve(str(save_wan(tmp_path, experts=1)))
    config = model.resolve_config(InferenceConfig(max_memory="1GB", device="cpu"))
    assert memory.select_plan(model, config, 1)[0].fp8
    with pytest.raises(ModelError):
        memory.select_plan(model, config.model_copy(update={"fp8": False}), 1)
