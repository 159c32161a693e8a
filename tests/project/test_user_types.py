"""What mypy reports in a user's program. Our own check skips diffusers, so it cannot see this."""

import re
import subprocess
import sys

import pytest

from helpers.program import ENVIRONMENT, ROOT
from helpers.systems import needs_package

PROGRAM = """\
from demo_t2v import DemoPipeline
from demo_t2v.diffusion.schedulers import ModelScopeDDIMScheduler
from demo_t2v.inference.modular_blocks import DemoBlocks
from demo_t2v.models.unet import DemoUNet

pipe = DemoPipeline.from_pretrained("tiny")
pipe.to("cuda")
pipe.enable_model_cpu_offload()
pipe.unet.compile_repeated_blocks(dynamic=False)
DemoBlocks().init_pipeline("tiny")
pipe("a dog", num_frame=8)
DemoUNet().enable_gradient_checkpointing()
print(ModelScopeDDIMScheduler().scale_model_input)
"""
MODULES = """
    demo_t2v demo_t2v.pipeline demo_t2v.loaders.* demo_t2v.weights.* demo_t2v.diffusion.caching
    demo_t2v.conditioning.pipeline_inputs demo_t2v.call_state
    demo_t2v.inference.modular_blocks
    diffusers diffusers.configuration_utils diffusers.utils diffusers.utils.dummy_pt_objects
    diffusers.utils.hub_utils diffusers.loaders.lora_base diffusers.pipelines.pipeline_utils
    diffusers.modular_pipelines.modular_pipeline
    demo_t2v.models.unet demo_t2v.diffusion.schedulers diffusers.models.modeling_utils
    diffusers.schedulers.scheduling_ddim diffusers.schedulers.scheduling_utils
    torch torch.autograd torch.autograd.grad_mode torch.utils._contextlib
"""
"""The modules that mypy reads. With all of them, the errors are the same, but it takes minutes."""


@pytest.mark.slow
@needs_package("mypy")
def test_mypy_accepts_inherited_methods_and_rejects_a_misspelled_argument(tmp_path):
    modules = ",".join(MODULES.split())
    config = f"[mypy]\nfollow_imports=skip\n[mypy-{modules}]\nfollow_imports=silent\n"
    (tmp_path / "mypy.ini").write_text(config, "utf-8")
    (tmp_path / "program.py").write_text(PROGRAM, "utf-8")
    command = [sys.executable, "-m", "mypy", "program.py"]
    environment = ENVIRONMENT | {"MYPYPATH": str(ROOT / "src")}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert re.findall(r"program\.py:(\d+): error", done.stdout) == ["11"], done.stdout + done.stderr
