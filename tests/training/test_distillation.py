"""Tests for few-step distillation: targets, training and the exported model."""

import importlib
import json
import math
import re
import shutil
import subprocess
import sys
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import DDIMScheduler
from safetensors.torch import load_file

from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.diffusion.distillation import (
    compute_distillation_target,
    distillation_loss,
    get_next_alpha_bar,
    make_distilled_scheduler,
    solve_ode,
)
from demo_t2v.diffusion.schedulers import check_scheduler, make_scheduler, set_timesteps
from demo_t2v.inference.outputs import read_manifest
from demo_t2v.loaders.base_model import read_base_model
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.lora.demo import merge_lora
from demo_t2v.losses import objective
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.tasks import make_task
from demo_t2v.training.tasks.pretrained import make_noise_scheduler
from demo_t2v.training.trainer import train
from demo_t2v.weights.resolve import ModelError, load_pipeline, resolve
from helpers.pipelines import differ, latents_of
from helpers.program import ENVIRONMENT, ROOT, TIMEOUT
from helpers.stages import DENOISER, load, prepared_task

pytestmark = pytest.mark.usefixtures("cached_loading")

NOISE = {"num_train_timesteps": 1000, "prediction_type": "v_prediction"}
NOISE |= {"beta_start": 0.00085, "beta_end": 0.04, "beta_schedule": "scaled_linear"}
STUDENT = {"num_inference_steps": 2, "guidance_scale": 1, "distillation": {"solver_steps": 2}}


def test_student_timesteps_are_evenly_spaced_below_the_highest_noise_level() -> None:
    scheduler = make_distilled_scheduler(NOISE, 0.8, 4)
    check_scheduler(scheduler)
    scheduler.set_timesteps(4)
    assert scheduler.timesteps.tolist() == [799, 599, 399, 199]
    whole = DDIMScheduler(**NOISE)
    torch.testing.assert_close(scheduler.alphas_cumprod, whole.alphas_cumprod[:800])
    assert [get_next_alpha_bar(scheduler, step).item() for step in range(4)] == [
        *(scheduler.alphas_cumprod[t].item() for t in (599, 399, 199)),
        1,
    ]
    uneven = make_distilled_scheduler(NOISE, 0.8, 3)
    set_timesteps(uneven, 3)
    assert uneven.timesteps.tolist() == [797, 531, 265]
    uneven.set_timesteps(3)  # as in training
    assert uneven.timesteps.tolist() == [797, 531, 265]
    with pytest.raises(ValueError, match=r"requires a linear or scaled_linear.*squaredcos_cap_v2"):
        make_distilled_scheduler({**NOISE, "beta_schedule": "squaredcos_cap_v2"}, 0.8, 4)


def gaussian_velocity(scheduler: Any, deviation: float) -> Any:
    """Return the exact denoiser for N(0, d^2) data: E[x0

    x] = a d^2 / (a^2 d^2 + s^2) x.
    """

    def predict(latents: torch.Tensor, timestep: torch.Tensor) -> torch.Tensor:
        alpha_bar = scheduler.alphas_cumprod[timestep]
        a, s = alpha_bar.sqrt(), (1 - alpha_bar).sqrt()
        clean = a * deviation**2 / (alpha_bar * deviation**2 + 1 - alpha_bar) * latents
        return (a * latents - clean) / s  # from x0 = a x - s v

    return predict


@pytest.mark.parametrize("step", range(4))
def test_target_solves_the_ode_for_gaussian_data(step: int) -> None:
    """The flow of N(0, d^2) scales x by the ratio of the standard deviations at both ends."""
    deviation, solver_steps = 0.7, 50
    scheduler = make_distilled_scheduler(NOISE, 0.8, 4)
    scheduler.set_timesteps(4)
    solver = make_scheduler("dpm++", scheduler.config)
    solver.set_timesteps(4 * solver_steps)
    latents = torch.linspace(-2, 2, 5)
    predict = gaussian_velocity(scheduler, deviation)
    solution = solve_ode(predict, latents, solver, step * solver_steps, solver_steps)
    timestep = scheduler.timesteps[step]
    alpha_bar, following = scheduler.alphas_cumprod[timestep], get_next_alpha_bar(scheduler, step)
    spread = [math.sqrt(a * deviation**2 + 1 - a) for a in (alpha_bar.item(), following.item())]
    torch.testing.assert_close(solution, latents * spread[1] / spread[0], rtol=0.01, atol=0)
    # A student that predicts the target lands on the teacher's solution.
    target = compute_distillation_target(latents, solution, alpha_bar, following)
    velocity = (alpha_bar.sqrt() * latents - target) / (1 - alpha_bar).sqrt()
    after = scheduler.step(velocity, timestep, latents).prev_sample
    torch.testing.assert_close(after, solution, rtol=1e-4, atol=1e-5)
    # The loss is the squared error divided by the noise variance.
    loss = distillation_loss(target + 2, target, alpha_bar)
    torch.testing.assert_close(loss, 4 / (1 - alpha_bar))


def student_stage(stages: Path, name: str, *overrides: str, **more: Any) -> Any:
    """Configure two steps of distillation from the DEMO model in `stages`."""
    times = {"num_steps": 2, "ema_decay": 0.5}
    weights = {"p_zero": 0, "text_motion_weight": 0, "regularization_weight": 0}
    base = {"base": str(stages / "demo/final"), "model": {"motion": True}}
    stage = DENOISER | times | weights | base | STUDENT | more
    return load(stages, stage, name, *overrides)


@pytest.mark.usefixtures("small_chunks")
def test_only_the_unet_is_trained(stages: Path) -> None:
    whole = student_stage(stages, "student")
    task = prepared_task(whole)
    start = {name: weight.clone() for name, weight in task.model.state_dict().items()}
    teacher = {name: weight.clone() for name, weight in task.teacher.unet.state_dict().items()}
    lines = list(train(task, whole))
    assert {"step_1", "step_2", "distillation", "video_motion"} <= lines[0].keys()
    changed = {
        name for name, w in task.model.state_dict().items() if not torch.equal(start[name], w)
    }
    assert {name.partition(".")[0] for name in changed} == {"unet"}
    assert all(torch.equal(w, teacher[n]) for n, w in task.teacher.unet.state_dict().items())

    saved = load_pipeline(str(whole.log_dir / "final"), dtype="float32")
    assert (saved.config.num_inference_steps, saved.config.guidance_scale) == (2, 1)
    saved.scheduler.set_timesteps(2)
    assert saved.scheduler.timesteps.tolist() == [799, 399]
    assert not torch.equal(latents_of(saved), latents_of(saved, motion_strength=0.0))

    # Further training uses the distilled model's noise schedule.
    further = load(stages, {**DENOISER, "base": str(whole.log_dir / "final")}, "further")
    alphas_cumprod = make_noise_scheduler(further).alphas_cumprod
    torch.testing.assert_close(alphas_cumprod, saved.scheduler.alphas_cumprod)


@pytest.mark.usefixtures("small_chunks")
def test_loss_is_zero_if_the_student_matches_the_teacher(stages: Path) -> None:
    """One unguided solver step equals a DDIM step. A perturbed student recovers in training."""
    options = {"solver_steps": 1, "guidance_scale": 1, "p_real": 0.5, "p_other_motion": 0.5}
    sizes = "model={motion: true, dropout: 0}"
    task = prepared_task(student_stage(stages, "agrees", sizes, distillation=options))
    batch = task.batch(range(2))
    assert task.loss(batch)[1]["distillation"] < 1e-8
    with torch.no_grad():
        for weight in task.unet.parameters():
            weight.add_(torch.randn_like(weight), alpha=0.05)
    optimizer, losses = torch.optim.Adam(task.unet.parameters(), lr=3e-3), []
    for _ in range(4):
        loss, _ = task.loss(batch)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert losses[-1] < 0.9 * losses[0]


def test_checkpoint_lora_names_the_requested_teacher(stages: Path) -> None:
    config = student_stage(stages, "student-name", "latents=null", lora={"target": "network"})
    requested = config.model_copy(update={"base": Path("Ryan-PR/DEMO")})
    (record,) = make_task(config, requested).describe_lora(1).values()
    assert json.loads(record)["base"] == "Ryan-PR/DEMO"


@pytest.mark.slow
@pytest.mark.usefixtures("small_chunks")
def test_distilled_lora_is_saved_as_a_small_loadable_model(
    stages: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    lora = {"target": "network", "rank": 3, "alpha": 6}
    config = student_stage(stages, "student-adapter", "num_steps=1", "warmup_steps=0", lora=lora)
    task = prepared_task(config)
    trained = {name for name, weight in task.model.named_parameters() if weight.requires_grad}
    layers = {name.partition(".lora_")[0] for name in trained}
    assert {"unet.conv_in", "unet.conv_out", "unet.down_blocks.0.temp_convs.0.conv1.2"} <= layers
    for name, weight in task.model.named_parameters():
        if ".lora_B." in name:  # initialized to zero
            torch.nn.init.normal_(weight, std=0.1)
    list(train(task, config))
    folder = config.log_dir / "final"
    own = (file for file in folder.rglob("*") if not file.is_relative_to(folder / "base"))
    assert read_base_model(folder / "unet").recorded
    assert {file.name for file in own if file.is_file()} == {
        "export.json", "model_index.json", "scheduler_config.json", LORA_WEIGHTS,
    }  # fmt: skip
    model = resolve(str(folder))
    assert model.defaults.steps == 2
    merged, adapted = latents_of(model.load(dtype="float32")), latents_of(task.build_pipeline())
    torch.testing.assert_close(merged, adapted, rtol=1e-3, atol=1e-3)
    assert differ(merged, latents_of(task.teacher, num_inference_steps=2, guidance_scale=1))
    # For training, even a moved copy resolves to an equivalent self-contained folder.
    shutil.copytree(folder, tmp_path / "copy")
    complete = resolve(str(tmp_path / "copy"), to_train=True)
    assert complete.base is None
    assert complete.fingerprint == resolve(str(folder)).fingerprint == model.fingerprint
    assert torch.equal(latents_of(complete.load(dtype="float32")), merged)
    # Components passed by the caller are left unchanged.
    network, scheduler = deepcopy(task.teacher.unet), DDIMScheduler()
    before = network.conv_in.weight.clone()
    given = {"unet": network, "scheduler": scheduler, "num_inference_steps": 9}
    customized = DemoPipeline.from_pretrained(folder, **given)
    assert customized.unet is network
    assert torch.equal(network.conv_in.weight, before)
    assert customized.scheduler is scheduler
    assert customized.config.num_inference_steps == 9
    # The shipped version is float16 and refers to the built-in base.
    monkeypatch.syspath_prepend(ROOT / "scripts/assets")
    importlib.import_module("ship_sprites").ship_adapter(folder, tmp_path / "shipped")
    shipped = json.loads((tmp_path / "shipped/model_index.json").read_text("utf-8"))
    assert (tmp_path / "shipped" / shipped["base_model"]).samefile(BUILT_IN["sprites"])
    tensors = load_file(tmp_path / "shipped/unet" / LORA_WEIGHTS)
    assert {tensor.dtype for tensor in tensors.values()} == {torch.float16}
    # Errors: a LoRA for another component, and a missing base.
    with pytest.raises(UserError, match="unexpected: unet"):
        merge_lora(task.condition.motion_encoder, folder / "unet", "unet")
    index = json.loads((folder / "model_index.json").read_text("utf-8"))
    index["base_model"] = "nowhere"
    (folder / "model_index.json").write_text(json.dumps(index))
    with pytest.raises(
        ModelError,
        match=r"`base_model`.* nowhere",
    ):
        resolve(str(folder))


@pytest.mark.usefixtures("small_chunks")
@pytest.mark.parametrize(
    ("word", "message"),
    [
        ("base=null", "distillation: .*`base`"),
        ("freeze_unet=true", "distillation: .*`freeze_unet`"),
        ("min_snr_gamma=5", "distillation: .*`min_snr_gamma`"),
        ("p_motion_off=0.3", "distillation: .*`p_motion_off`"),
        ("parallel_threads=true", "distillation: .*`parallel_threads`"),
        ("distillation.solver_steps=0", "distillation.solver_steps: Input should be greater"),
        ("distillation.highest_noise_level=0", "highest_noise_level: Input should be greater"),
        ("distillation.p_real=2", "distillation.p_real: Input should be less"),
        (
            "distillation.motion_strength=[2, 1]",
            r"motion_strength` must be .* min <= max, but got \[2.0, 1.0\]",
        ),
        ("seed=-1", "seed: Input should be greater"),
        ("guidance_scale=4", "`guidance_scale: 1`"),
        ("guidance_scale=null", "`guidance_scale: 1`"),
        ("guidance_interval=[0.5, 1]", "`guidance_interval`"),
        ("num_inference_steps=null", "Distillation requires `num_inference_steps`"),
        ("num_inference_steps=900", r"\(900\).*`solver_steps` \(2\).* 800 "),
        ("batch_size=1", "`distillation.p_other_motion`"),
        ("text_motion_weight=0.1", "`text_motion_weight`.* distillation"),
        ("regularization_weight=0.1", "`regularization_weight`.* distillation"),
        ("lora={target: all}", "`lora.target: network`.* all"),
        ("beta_end=0.01", "distilled.*`beta_end`"),
    ],
)
def test_invalid_configs_are_rejected(stages: Path, word: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        prepared_task(student_stage(stages, "refused", word))
    assert not (stages / "refused").exists()


def test_losses_that_distillation_lacks_are_named(stages: Path, monkeypatch) -> None:
    class WithNewLosses(DenoiserTrainConfig):
        color_weight: float = 0.0
        edge_weight: float = 0.0

    config = student_stage(stages, "new-loss", "video_motion_weight=0.5", "text_motion_weight=0")
    terms = [objective.LossTerm(key, None) for key in ("color_weight", "edge_weight")]
    monkeypatch.setattr(objective, "LOSS_TERMS", (*objective.LOSS_TERMS, *terms))
    with pytest.raises(ConfigError, match="`color_weight` is not supported with distillation"):
        prepared_task(WithNewLosses(**dict(config), color_weight=0.1))


@pytest.mark.extended
def test_sprites_fast_runs_four_unguided_steps_without_other_warnings(
    tmp_path: Path,
) -> None:
    """This also holds in a fresh interpreter and without a writable cache."""
    (tmp_path / "file").touch()
    args = ["generate", "a frog falls", "--model", "sprites-fast", "--frames", "1"]
    args += ["--motion-prompt", "it rises"]
    options = {"cwd": tmp_path, "env": ENVIRONMENT | {"XDG_CACHE_HOME": str(tmp_path / "file")}}
    options |= {"capture_output": True, "text": True, "timeout": TIMEOUT}
    done = subprocess.run([sys.executable, "-m", "demo_t2v", *args, "--out", "out"], **options)
    assert done.returncode == 0, done.stderr
    report = r"1 generated \(sprites-fast, \d+ s, peak memory [\d.]+ ?[GM]iB\)\n"
    length_warning = "sprites-fast .* 16 frames.*"
    assert re.fullmatch(rf"{length_warning}\n{report}", done.stderr)
    assert len(done.stdout.splitlines()) == 1
    (entry,) = read_manifest(tmp_path / "out").values()
    settings = entry["settings"]
    assert (settings["num_inference_steps"], settings["guidance_scale"]) == (4, 1)


def test_incomplete_distilled_folder_is_rejected(tmp_path: Path) -> None:
    """Otherwise the base model would be loaded silently in place of the distilled one."""
    index = json.loads((BUILT_IN["sprites-fast"] / "model_index.json").read_text("utf-8"))
    index["base_model"] = str(BUILT_IN["sprites"])
    (tmp_path / "model_index.json").write_text(json.dumps(index))
    with pytest.raises(ModelError, match="scheduler cannot be read"):
        DemoPipeline.from_pretrained(tmp_path)
