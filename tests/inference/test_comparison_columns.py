"""The columns that the axes of `compare` give. No video is generated."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from demo_t2v.cli.videos import build_jobs
from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.errors import UserError
from demo_t2v.inference.axes import parse_axis
from demo_t2v.inference.comparison import resolve_columns
from demo_t2v.inference.effective_request import identify_videos
from demo_t2v.inference.jobs import make_prompt_jobs
from demo_t2v.inference.request import resolve_request
from demo_t2v.inference.sweep import Sweep
from demo_t2v.weights.model import ModelInfo
from demo_t2v.weights.resolve import resolve
from helpers.backbone_runs import save_wan, wide_transformer
from helpers.community_files import save_lora


def make_sweep(*axes, from_file=None, **typed):
    config = load(InferenceConfig, None, (), (from_file or {}) | typed)
    return Sweep.create(config, [*map(parse_axis, axes)], None, typed)


def list_loras(*axes, **options):
    columns = make_sweep(*axes, **options).list_columns()
    return [[(lora.source, lora.strength) for lora in each.config.loras] for each in columns]


def merge(*axes, **options):
    sweep = make_sweep(*axes, **{"prompt": "a dog runs", "model": "sprites"} | options)
    return resolve_columns(sweep, build_jobs).columns


@pytest.fixture(scope="module")
def wan_files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wan")
    save_wan(folder / "wan")
    for seed, name in enumerate(("a", "b", "high_noise")):
        save_lora(folder / f"{name}.safetensors", wide_transformer(), seed)
    return folder


@pytest.fixture
def wan(wan_files, monkeypatch):
    monkeypatch.chdir(wan_files)
    return {"model": "wan", "height": 16, "width": 16, "num_frames": 5}


def test_columns_are_all_combinations_and_their_folders_ignore_the_order_of_the_axes():
    columns = make_sweep("steps=1,2", "guidance=3,4").list_columns()
    assert [(c.label, c.config.num_inference_steps, c.config.guidance_scale) for c in columns] == [
        (f"steps={steps}, guidance={scale}", steps, scale) for steps in (1, 2) for scale in (3, 4)
    ]
    swapped = make_sweep("guidance=3,4", "steps=1,2").list_columns()
    assert {c.name: c.config for c in swapped} == {c.name: c.config for c in columns}


def test_one_axis_keeps_the_folder_names_of_stored_comparisons():
    columns = make_sweep("motion_prompt=default,it jumps").list_columns()
    assert [c.name for c in columns] == ["motion-prompt-default", "motion-prompt-it-jumps-b89c13ae"]


def test_long_values_give_short_and_distinct_names():
    values = ",".join(f"{'a' * 90}{number}{'b' * 90}" for number in range(2))
    columns = make_sweep(f"negative={values}", f"motion={values}", f"lora={values}").list_columns()
    assert len({c.name for c in columns}) == len({c.label for c in columns}) == 8
    assert max(len(c.name) for c in columns) <= 100
    assert max(len(c.label) for c in columns) <= 3 * 55


def test_values_can_contain_commas_and_equal_signs():
    columns = make_sweep('motion_prompt="it jumps, then falls",a=b,"say ""hi""",A=B').list_columns()
    values = ["it jumps, then falls", "a=b", 'say "hi"', "A=B"]
    assert [column.config.motion_prompt for column in columns] == values
    assert len({column.name.lower() for column in columns}) == 4


@pytest.mark.parametrize(
    ("paths", "labels"),
    [
        ("none,runs/a/final,runs/a/previous-1/final", "none,a/final,previous-1/final"),
        ("x/old/a/final,x/new/a/final,org/name", "old/a/final,new/a/final,org/name"),
        ("/mnt/c/Users/me/a.bin,/mnt/c/Users/you/a.bin", "a.bin (1),a.bin (2)"),
        ("/home/me/a.bin,/home/you/a.bin", "a.bin (1),a.bin (2)"),
    ],
)
def test_labels_keep_the_end_of_a_path(paths, labels):
    values = parse_axis(f"lora={paths}").values
    assert [value.label for value in values] == [f"lora={text}" for text in labels.split(",")]


def test_varied_random_seed_is_drawn_once():
    seeds = [c.config.seed for c in make_sweep("seed=-1,5", "steps=1,2").list_columns()]
    assert seeds == [seeds[0], seeds[0], 5, 5]


@pytest.mark.parametrize("key", ["motion_prompt", "motion", "negative_prompt"])
def test_none_unsets_a_prompt(key):
    first, second = make_sweep(f"{key}=None,none left", from_file={key: "x"}).list_columns()
    assert first.config == InferenceConfig()
    assert getattr(second.config, key) in ("none left", ("none left",))


def test_typed_lora_is_in_every_column_with_its_own_strength():
    typed, fast = {"lora": "fast", "lora_strength": 3}, ("fast", 3)
    assert list_loras("lora=none,a", **typed) == [[fast], [fast, ("a", 1)]]
    assert list_loras("lora=a,b", "lora_strength=0.5,default", **typed) == [
        [fast, (name, strength)] for name in "ab" for strength in (0.5, 1)
    ]
    with pytest.raises(UserError, match="Remove it from --lora"):
        make_sweep("lora=a,./fast", **typed)


def test_varied_lora_replaces_that_of_a_config_file():
    loras = list_loras("lora=none,a", from_file={"lora": "old"}, lora_strength=2)
    assert loras == [[], [("a", 2)]]


def test_varied_expert_applies_only_to_the_varied_lora(wan):
    axes = ("lora=none,a.safetensors", "lora_expert=low,both")
    columns = merge(*axes, lora="high_noise.safetensors", **wan)
    assert [c.config.lora_expert for c in columns] == [None, ("high", "low"), ("high", "both")]


def test_columns_without_an_active_lora_are_merged(wan):
    columns = merge("lora=none,a.safetensors", "lora_strength=0.5,0,1", **wan)
    assert [c.label for c in columns] == [
        "lora=none",
        "lora=a.safetensors, lora-strength=0.5",
        "lora=a.safetensors, lora-strength=1",
    ]
    assert columns[0].name == "lora-none"
    first, _, _ = merge("lora=a.safetensors,b.safetensors", "lora_strength=0,1", **wan)
    assert first.label == "lora-strength=0"


@pytest.mark.parametrize(
    ("switch", "dependent"),
    [
        ("guidance=1,3", "negative=dark,blurry"),
        ("guidance=1,3", "guidance_interval=0-0.5,0.5-1"),
        ("cache=default,deep", "cache_interval=2,3"),
        ("motion_strength=0,1", "motion_prompt=it jumps,it falls"),
        ("frames=4,40", "window_stride=2,4"),
    ],
)
def test_option_is_merged_where_it_has_no_effect(switch, dependent):
    for axes in ((switch, dependent), (dependent, switch)):
        first, *others = merge(*axes)
        assert first.label == parse_axis(switch).values[0].label
        assert len(others) == 2


@pytest.mark.parametrize(
    ("axis", "options"),
    [
        ("dtype=default,float32", {"device": "cpu"}),
        ("guidance=0,1", {}),
        ("negative=default,blurry", {"guidance_scale": 1}),
        ("content_guidance_scale=default,3", {"guidance_scale": 3}),
        ("guidance_order=content,motion", {"guidance_scale": 3}),
        ("motion_crossfade=0,2", {}),
        ("lora=none,default", {}),
    ],
)
def test_option_that_changes_no_column_is_refused(axis, options):
    with pytest.raises(UserError, match="give the same videos"):
        merge("seed=1,2", axis, **options)


def test_option_that_the_model_ignores_is_refused(wan):
    with pytest.raises(UserError, match="give the same videos"):
        merge("motion_strength=1,0", **wan)


def test_a_repeated_scale_is_a_column_if_it_changes_the_second_expert(wan):
    columns = make_sweep("motion_guidance_scale=default,4", guidance_scale=4, **wan).list_columns()

    def count_distinct(second_scale, content_scale):
        found = set()
        for column in columns:
            config = column.config.model_copy(update={"content_guidance_scale": content_scale})
            model = resolve("wan")
            defaults = replace(model.defaults, guidance=4.0, guidance_2=second_scale)
            with patch.object(ModelInfo, "defaults", defaults):
                jobs = make_prompt_jobs("a dog", config)
                jobs = [replace(job, motion="it runs") for job in jobs]
                found.add(identify_videos(resolve_request(config, jobs)))
        return len(found)

    assert count_distinct(second_scale=3.0, content_scale=2.0) == 2
    assert count_distinct(second_scale=3.0, content_scale=None) == 1
    assert count_distinct(second_scale=None, content_scale=2.0) == 1


def test_default_dtype_differs_from_another_dtype():
    assert len(merge("dtype=default,bfloat16", device="cpu")) == 2


def test_equal_values_share_a_column_if_another_value_differs():
    assert [column.label for column in merge("guidance=0,1,2")] == ["guidance=0", "guidance=2"]


def test_negative_prompt_without_guidance_names_the_cause():
    with pytest.raises(UserError, match="needs --guidance above 1"):
        merge("negative=default,blurry", guidance_scale=1)


def test_columns_share_the_tensors_of_a_lora(wan):
    axes = ("lora=none,a.safetensors", "lora_strength=0.5,1")
    sweep = make_sweep(*axes, prompt="a dog", lora="b.safetensors", **wan)
    requests = resolve_columns(sweep, build_jobs).requests
    loras = [lora for request in requests for lora in request.model.loras]
    assert [lora.strength for lora in loras] == [1, 1, 0.5, 1, 1]
    assert len({id(lora.states) for lora in loras}) == 2
