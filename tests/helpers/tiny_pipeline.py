"""A complete pipeline with random weights that generates 4 frames at 32x32."""

from diffusers import AutoencoderKL, DDIMScheduler
from transformers import CLIPTextConfig, CLIPTextModel

from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.tasks.clip import train_tokenizer
from demo_t2v.weights.convert.importer import make_modelscope_scheduler
from helpers.tiny_networks import CAPTIONS, shake, tiny_unet


def make_tiny_pipeline(**unet_sizes: object) -> DemoPipeline:
    tokenizer = train_tokenizer(CAPTIONS, vocab_size=600, length=16)
    sizes = CLIPTextConfig(
        vocab_size=len(tokenizer),
        hidden_size=24,
        intermediate_size=48,
        num_hidden_layers=2,
        num_attention_heads=2,
        max_position_embeddings=16,
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=tokenizer.eos_token_id,
        pad_token_id=tokenizer.pad_token_id,
    )
    vae = AutoencoderKL(
        down_block_types=("DownEncoderBlock2D",) * 4,
        up_block_types=("UpDecoderBlock2D",) * 4,
        block_out_channels=(8, 8, 8, 8),
        layers_per_block=1,
        norm_num_groups=4,
        sample_size=32,
    )
    content, motion = CLIPTextModel(sizes), CLIPTextModel(sizes)
    for seed, module in enumerate((vae, content, motion)):
        shake(module, seed)
    pipeline = DemoPipeline(
        unet=tiny_unet(**unet_sizes),
        vae=vae.eval(),
        content_encoder=content.eval(),
        motion_encoder=motion.eval(),
        tokenizer=tokenizer,
        scheduler=DDIMScheduler.from_config(make_modelscope_scheduler().config),
        num_inference_steps=3,
        guidance_scale=3.0,
    )
    pipeline.set_progress_bar_config(disable=True)
    return pipeline
