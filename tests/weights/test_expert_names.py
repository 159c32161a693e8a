"""The names of Wan 2.2 files select an expert only if they are meant to."""

from itertools import product
from pathlib import Path

import pytest

from demo_t2v.core.errors import ConfigError
from demo_t2v.weights.expert_names import find_lora_experts, find_named_expert

PUBLIC_NAMES = {
    "Wan2.2-Lightning_T2V-A14B-4steps-lora_HIGH_fp16.safetensors": "high",
    "Wan2.2-Lightning_T2V-v1.1-A14B-4steps-lora_LOW_fp16.safetensors": "low",
    "Wan2_2-I2V-A14B-HIGH_fp8_e4m3fn_scaled_KJ.safetensors": "high",
    "Wan2_2-I2V-A14B-LOW_fp8_e4m3fn_scaled_KJ.safetensors": "low",
    "Wan22-I2V-A14B-LOW-rCM1_0_lora_rank_64_bf16.safetensors": "low",
    "Wan2_2-T2V-A14B-LOW-HoloCine-full_fp8_e4m3fn_scaled_KJ.safetensors": "low",
    "Wan2_2-I2V-A14B-HIGH_bf16.safetensors": "high",
    "Wan_2_2_I2V_A14B_HIGH_lightx2v_4step_lora_v1030_rank_64_bf16.safetensors": "high",
    "Wan2.2-Fun-A14B-InP-HIGH-MPS_resized_dynamic_avg_rank_21_bf16.safetensors": "high",
    "Wan2.2-Fun-A14B-InP-low-noise-HPS2.1.safetensors": "low",
    "Wan2.2-I2V-A14B-LowNoise-Q4_K_M.gguf": "low",
    "Wan2.2-I2V-A14B-4step-720p-high.safetensors": "high",
    "Wan2.2-Lightning-High.safetensors": "high",
    "wan2.2_t2v_lightx2v_4steps_lora_v1.1_high_noise.safetensors": "high",
    "wan2.2_i2v_low_noise_14B_fp8_scaled.safetensors": "low",
    "wan2.2_i2v_animestyle_v2_low.safetensors": "low",
    "wan22RemixT2VI2V_i2vLowV30-Q5_K_M.gguf": "low",
    "wanVideo22_i2vHighNoise14BFp8Sd.safetensors": "high",
    "smoothMixWan22I2VT2V_i2vHigh.safetensors": "high",
    "Wan2.2-I2V-A14B-4steps-lora-rank64-Seko-V1_HN.safetensors": "high",
    "model_LN.safetensors": "low",
    "wan_hn.safetensors": "high",
    "masked_world_lora_high.safetensors": "high",
    "lightx2v_I2V_14B_480p_cfg_step_distill_rank64_bf16.safetensors": None,
}
"""Names from public workflows and download scripts."""


@pytest.mark.parametrize(("name", "expert"), PUBLIC_NAMES.items())
def test_public_names(name: str, expert: str | None) -> None:
    assert find_named_expert(Path(name)) == expert


@pytest.mark.parametrize(
    "name",
    [
        *("high_contrast", "LOW_ANGLE_shot", "HIGH_CONTRAST", "Wan2.2_A14B_LOW_ANGLE_v2"),
        *("sky_high", "KneeHigh_v1", "LowPoly", "low_rank_style", "low_3d", "HIGH_LOW_fp16"),
        *("slow_motion", "slow_noise", "SLOW_fp16", "FLOW", "Highway_v2", "LOW_VRAM/style"),
        *("chinoiserie", "halo_noise", "john", "j0hn_v1", "KILN", "LN_cover", "style_HN_LN"),
    ],
)
def test_other_uses_of_the_words_name_no_expert(name: str) -> None:
    file = Path(f"{name}.safetensors")
    assert find_named_expert(file, [file, Path("style_LOW.safetensors")]) is None


@pytest.mark.parametrize(
    ("high", "low"),
    [
        ("cloud-high.safetensors", "cloud-low.safetensors"),
        ("Wan22-High-Orbit_e20.safetensors", "Wan22-Low-Orbit_e35.safetensors"),
        ("HN_orbit.safetensors", "LN_orbit.safetensors"),
        ("orbit_high/adapter_model.safetensors", "orbit_low/adapter_model.safetensors"),
    ],
)
def test_names_that_differ_only_in_the_word_are_a_pair(high: str, low: str) -> None:
    files = [Path(high), Path(low)]
    assert [find_named_expert(file, files) for file in files] == ["high", "low"]
    assert [find_named_expert(file) for file in files] == [None, None]


def test_file_name_precedes_the_folder_name() -> None:
    assert find_named_expert(Path("HIGH/LOW_ANGLE_shot.safetensors")) == "high"
    assert find_named_expert(Path("HIGH/LOW_ANGLE_shot_LOW.safetensors")) == "low"


def find_experts(names: str, *requested: str | None) -> list[str | None]:
    files = [Path(f"{name}.safetensors") for name in names.split()]
    return find_lora_experts(files, requested or [None] * len(files))


@pytest.mark.parametrize(
    "names", ["a_hinoise a_lownoise", "aHiNoise aLoNoise", "a_hi-noise b_lo_noise", "aHN bLN"]
)
def test_abbreviations_name_an_expert(names: str) -> None:
    assert find_experts(names) == ["high", "low"]


@pytest.mark.parametrize(
    "names",
    [
        *("style_H style_L", "style-lo style-hi", "styleHi styleLo", "H_ink_e20 L_ink_e35"),
        *("ink_H/adapter ink_L/adapter", "ink_HI ink_LOW", "ink_high ink_lo", "a_H other a_L"),
        *("ink_H-step00001000 ink_L", "ink_hi/epoch-4 ink_lo/step-100", "ink_H/epoch2/a ink_L/a"),
        *("ink_T2VHN ink_T2VLN", "ink_14BH ink_14BL", "ink_Hv2 ink_Lv2", "ink_He20 ink_Le35"),
        *("ink_hgh ink_low", "ink_hi ink_lw"),
    ],
)
def test_ambiguous_pair_is_refused(names: str) -> None:
    with pytest.raises(ConfigError, match="Pass --lora-expert"):
        find_experts(names)


@pytest.mark.parametrize(
    "names",
    [
        *("style_a style_b", "hat dog", "hair lips", "ink_H oil_L", "ink_v1 ink_v2", "a_lhs a_rhs"),
        *("ink_L ink_XL", "ink_H ink_H", "H/ink L/oil", "high_contrast low_angle", "ink_H"),
        *("hat owl", "cat_hop cat_fly", "ash_painting oil_painting", "ink_HQ ink_LQ"),
    ],
)
def test_other_names_are_not_a_pair(names: str) -> None:
    assert {*find_experts(names)} == {None}


CHECKPOINTS = [
    *("{}", "{}-000012", "{}-step00001000", "{}_000001500", "{}_e20", "{}Epoch20", "{}-100epoc"),
    *("{}_final", "{}2025-09-01_12-00-00-save-1000-5-0", "{}_2025-09-01_12-00-00-save-1000-5-0"),
]
CHECKPOINT_FOLDERS = [
    *("{}/epoch-4", "{}/step-1000", "{}/20250901_12-00-00/epoch10/adapter_model"),
    *("{}/pytorch_lora_weights", "{}/checkpoint-1000/pytorch_lora_weights"),
    *("{}/final/weights", "{}/final-previous-1/weights", "{}/checkpoints/00000100/weights"),
]


@pytest.mark.parametrize("forms", [CHECKPOINTS, CHECKPOINT_FOLDERS], ids=["files", "folders"])
def test_expert_does_not_depend_on_the_checkpoint(forms: list[str]) -> None:
    for first, second in product(forms, repeat=2):
        names = f"{first} {second}"
        assert find_experts(names.format("ink_high", "ink_low")) == ["high", "low"], names
        assert find_experts(names.format("a_low_noise", "b_v2_high")) == ["low", "high"], names
        assert find_experts(names.format("high_contrast", "ink_low")) == [None, None], names


def test_checkpoint_may_precede_the_expert() -> None:
    assert find_experts("ink_000001500_high ink_low") == ["high", "low"]
    assert find_experts("low_noise/ink_e20_high") == ["high"]


def test_requested_expert_settles_an_ambiguous_pair() -> None:
    assert find_experts("a_H a_L", "low", "both") == ["low", "both"]
    assert find_experts("a_H a_L", "both", None) == ["both", None]
    assert find_experts("a_H a_L", None, "low") == ["high", "low"]
