"""Loads of pipelines and LoRAs take turns, and leave the work of other threads alone."""

import re
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from contextlib import ExitStack, contextmanager, nullcontext
from copy import deepcopy
from pathlib import Path
from threading import Barrier, get_ident
from typing import Any

import pytest
import torch
from accelerate import init_empty_weights
from diffusers.models.modeling_utils import no_init_weights
from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook

from demo_t2v import DemoPipeline
from demo_t2v.core.library_patches import load_exclusively, skip_initialization
from demo_t2v.loaders import pipeline_folder
from demo_t2v.loaders.components import DTYPE
from helpers.lora_families import FAMILIES, build, generate, make_lora
from helpers.loras import make_adapted
from helpers.pipelines import differ
from helpers.program import ROOT, TIMEOUT
from helpers.threads import after_first_step, start
from helpers.variations import extended

OVERTAKE = 0.2
"""Seconds in which another thread would finish its work if nothing stopped it."""
SOME_FAMILIES = ["DEMO", "Wan", extended("LTX"), extended("LTX-2")]


@pytest.fixture(scope="module")
def load(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Any]:
    """A function that loads the saved pipeline of a model family."""
    root: Path = tmp_path_factory.mktemp("families")

    def load_family(family: str, dtype: torch.dtype = torch.float32) -> Any:
        if not (root / family).exists():
            build(family).save_pretrained(root / family)
        return type(build(family)).from_pretrained(root / family, **{DTYPE: dtype})

    return load_family


@contextmanager
def while_building(action: Callable[[], object]) -> Iterator[None]:
    """Run `action` at the first linear layer of each kind of module that this thread builds."""
    thread, seen = get_ident(), set()

    def hook(parent: nn.Module, _name: str, layer: nn.Module) -> None:
        if get_ident() == thread and isinstance(layer, nn.Linear) and type(parent) not in seen:
            seen.add(type(parent))
            action()

    with register_module_module_registration_hook(hook):
        yield
    assert seen


def build_layer() -> torch.Tensor:
    torch.default_generator.manual_seed(1)
    return nn.Linear(3, 3).weight


def get_tensors(pipe: Any) -> dict[str, torch.Tensor]:
    networks = nn.ModuleDict({k: v for k, v in pipe.components.items() if isinstance(v, nn.Module)})
    return dict(networks.named_parameters()) | dict(networks.named_buffers())


@pytest.mark.parametrize("family", SOME_FAMILIES)
def test_loads_do_not_affect_the_layers_of_other_threads(load, family: str) -> None:
    expected, lora, found = build_layer(), make_lora(family, 1)[0], []
    load(family)
    with while_building(lambda: found.append(start(build_layer).result(TIMEOUT))):
        load(family, torch.bfloat16).load_lora_weights(lora)
    found.append(build_layer())
    torch.testing.assert_close(found, [expected] * len(found), atol=0, rtol=0)


@pytest.mark.parametrize("family", FAMILIES)
def test_half_precision_load_equals_that_of_the_libraries(load, family: str, monkeypatch) -> None:
    found = get_tensors(load(family, torch.bfloat16))
    monkeypatch.setattr(pipeline_folder, "load_exclusively", nullcontext)
    torch.testing.assert_close(found, get_tensors(load(family, torch.bfloat16)), atol=0, rtol=0)


def test_nested_default_dtypes_apply_to_the_loading_thread() -> None:
    def find_dtypes() -> list[torch.dtype]:
        return [torch.zeros(1).dtype, torch.tensor(0.5).dtype, torch.get_default_dtype()]

    with load_exclusively():
        torch.set_default_dtype(torch.bfloat16)
        with torch.device("meta"):
            for dtype in (torch.float32, torch.float16, torch.bfloat16):
                torch.set_default_dtype(dtype)
                assert find_dtypes() == [dtype] * 3
                assert torch.zeros(1).is_meta
        assert torch.arange(2).dtype == torch.int64
        assert start(find_dtypes).result(TIMEOUT) == [torch.float32] * 3
    assert find_dtypes() == [torch.float32] * 3
    assert not torch.zeros(1).is_meta


def test_loads_take_turns(load) -> None:
    def start_others() -> None:
        if not others:
            others.extend([start(load, "Wan"), start(wan.load_lora_weights, lora)])
            finished.extend(wait(others, timeout=OVERTAKE).done)

    load("DEMO")
    wan, lora, others, finished = load("Wan"), make_lora("Wan", 1)[0], [], []
    with while_building(start_others):
        load("DEMO")
    assert not finished
    assert not differ(generate(others[0].result(TIMEOUT)), generate(load("Wan")))
    others[1].result(TIMEOUT)
    assert build_layer().device.type == "cpu"


@pytest.mark.parametrize("library_patch", [init_empty_weights, no_init_weights])
def test_library_load_that_ends_during_a_load_stays_undone(library_patch) -> None:
    """Loaders such as `AutoencoderKL.from_pretrained` take no turns, and may end at any time."""
    expected = build_layer()
    with ExitStack() as library_load:
        library_load.enter_context(library_patch())
        with load_exclusively(), init_empty_weights(), skip_initialization():
            start(library_load.close).result(TIMEOUT)
    torch.testing.assert_close(build_layer(), expected, atol=0, rtol=0)


def test_loading_a_lora_does_not_rewind_the_noise_of_other_threads() -> None:
    pipe, lora, noise = deepcopy(build("DEMO")), make_lora("DEMO", 1)[0], []
    with while_building(lambda: noise.append(start(torch.randn, 1).result(TIMEOUT))):
        pipe.load_lora_weights(lora)
    noise.extend(torch.randn(1) for _ in range(3))
    assert len(torch.cat(noise).unique()) == len(noise)


@pytest.mark.parametrize("family", SOME_FAMILIES)
@pytest.mark.parametrize("method", ["load_lora_weights", "set_adapters"])
def test_lora_changes_wait_for_the_call_of_another_thread(family: str, method: str) -> None:
    def change(_: Any) -> None:
        argument = make_lora(family, 2)[0] if method == "load_lora_weights" else []
        changes.append(start(getattr(pipe, method), argument))
        wait(changes, timeout=OVERTAKE)

    pipe, changes = deepcopy(build(family)), []
    pipe.load_lora_weights(make_lora(family, 1)[0], "style")
    expected = generate(pipe)
    assert torch.equal(generate(pipe, **after_first_step(change)), expected)
    changes[0].result(TIMEOUT)
    assert "style" not in pipe.get_active_adapters()


@pytest.mark.parametrize("family", SOME_FAMILIES)
def test_callback_can_load_while_other_threads_wait_for_its_pipeline(load, family: str) -> None:
    def load_more(_: Any) -> None:
        others.append(start(pipe.load_lora_weights, make_lora(family, 1)[0], "waiting"))
        others.append(start(generate, pipe))
        wait(others, timeout=OVERTAKE)
        load(family)
        start(load, family).result(TIMEOUT)
        pipe.load_lora_weights(make_lora(family, 2)[0], "callback")

    pipe, others = deepcopy(build(family)), []
    start(generate, pipe, **after_first_step(load_more)).result(TIMEOUT)
    for other in others:
        other.result(TIMEOUT)
    assert pipe.list_lora_names() == ["callback", "waiting"]


def test_callbacks_can_load_into_the_pipelines_of_each_other() -> None:
    def run(family: str, other: str) -> None:
        def load_into_other(_: Any) -> None:
            both_are_running.wait(TIMEOUT)
            pipes[other].load_lora_weights(make_lora(other, 1)[0], family)

        generate(pipes[family], **after_first_step(load_into_other))

    pipes, both_are_running = {name: deepcopy(build(name)) for name in ("DEMO", "Wan")}, Barrier(2)
    for call in [start(run, "DEMO", "Wan"), start(run, "Wan", "DEMO")]:
        call.result(TIMEOUT)
    assert [pipe.list_lora_names() for pipe in pipes.values()] == [["Wan"], ["DEMO"]]


def test_calls_do_not_wait_for_the_load_of_another_pipeline(load) -> None:
    def generate_once() -> None:
        found.extend([] if found else [start(generate, pipe).result(TIMEOUT)])

    load("DEMO")
    pipe, found = load("Wan"), []
    with while_building(generate_once):
        load("DEMO", torch.bfloat16)
    assert torch.equal(found[0], generate(pipe))


def test_failed_load_restores_the_process(flat_folder: Path) -> None:
    def fail() -> None:
        raise KeyboardInterrupt

    expected = build_layer()
    with pytest.raises(KeyboardInterrupt), while_building(fail):
        DemoPipeline.from_pretrained(flat_folder, dtype=torch.bfloat16)
    torch.testing.assert_close(build_layer(), expected, atol=0, rtol=0)
    start(DemoPipeline.from_pretrained, flat_folder).result(TIMEOUT)


@pytest.mark.slow
def test_service_of_the_reference_gives_each_request_its_lora(tmp_path: Path, monkeypatch) -> None:
    def request(loras: list[str]) -> torch.Tensor:
        options = {"num_frames": 2, "height": 32, "width": 32, "output_type": "latent"}
        return service["generate"]("a car", loras, generator=torch.Generator(), **options)

    monkeypatch.chdir(tmp_path)
    build("DEMO").save_pretrained("tiny")  # a local model takes precedence over the built-in one
    make_adapted().save_lora_weights("runs/backward")
    page, service = (ROOT / "docs/reference/python.md").read_text("utf-8"), {}
    exec(re.findall(r"^## LoRAs$.*?```py\n(.*?)```", page, re.MULTILINE | re.DOTALL)[0], service)
    choices = [["backward"], []]
    expected = [*map(request, choices)]
    assert differ(*expected)
    requests = [start(request, loras) for loras in choices * 3]
    assert all(map(torch.equal, [each.result(TIMEOUT) for each in requests], expected * 3))
