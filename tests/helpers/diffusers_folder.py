"""A tiny base model in the folder layout of the diffusers `TextToVideoSDPipeline`."""

from pathlib import Path

from diffusers import AutoencoderKL, DDIMScheduler, UNet3DConditionModel
from transformers import CLIPTextConfig, CLIPTextModel

from demo_t2v.weights.resolve import load_pipeline
from helpers.tiny_networks import shake


def write_text_to_video_folder(
    folder: Path,
) -> tuple[UNet3DConditionModel, CLIPTextModel, AutoencoderKL]:
    """Save randomly initialized models and a scheduler, and return the models."""
    unet = UNet3DConditionModel(
        sample_size=8, block_out_channels=(32, 64), layers_per_block=1, cross_attention_dim=24,
        attention_head_dim=8, norm_num_groups=8,
        down_block_types=("CrossAttnDownBlock3D", "DownBlock3D"),
        up_block_types=("UpBlock3D", "CrossAttnUpBlock3D"),
    ).eval()  # fmt: skip
    tower = CLIPTextConfig(
        hidden_size=24, intermediate_size=48, num_hidden_layers=2, num_attention_heads=2,
        hidden_act="gelu", pad_token_id=0, bos_token_id=49406, eos_token_id=49407,
        vocab_size=49408,
    )  # fmt: skip
    text = CLIPTextModel(tower).eval()
    vae = AutoencoderKL(block_out_channels=(8,), norm_num_groups=4).eval()
    for seed, network in enumerate((unet, text, vae)):
        shake(network, seed)
    for name, network in (("unet", unet), ("text_encoder", text), ("vae", vae)):
        network.save_pretrained(folder / name)
    noise = {"beta_start": 0.00085, "beta_end": 0.012, "beta_schedule": "scaled_linear"}
    DDIMScheduler(**noise).save_pretrained(folder / "scheduler")
    (folder / "model_index.json").write_text('{"_class_name": "TextToVideoSDPipeline"}')
    return unet, text, vae


def write_modelscope_folder(official: Path, folder: Path) -> None:
    """Save the small official files like the fp16 variant of `text-to-video-ms-1.7b`."""
    original = load_pipeline(str(official), "cpu", "float32")
    keys = ("sample_size", "block_out_channels", "cross_attention_dim")
    unet = UNet3DConditionModel(**{key: original.unet.config[key] for key in keys})
    state = original.unet.state_dict()  # diffusers fixes the width of `transformer_in`
    unet.load_state_dict(
        {k: w for k, w in state.items() if "transformer_in" not in k}, strict=False
    )
    text = original.content_encoder
    del text.encoder.layers[-1]
    text.config.num_hidden_layers -= 1
    for name, network in (("unet", unet), ("text_encoder", text), ("vae", original.vae)):
        network.half().save_pretrained(folder / name, variant="fp16")
    DDIMScheduler.from_config(original.scheduler.config).save_pretrained(folder / "scheduler")
    (folder / "model_index.json").write_text('{"_class_name": "TextToVideoSDPipeline"}')
