"""This project's outputs for the golden files, under the same keys. `make parity` uses them too."""

from functools import partial

import torch

from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.losses.motion import diffusion_loss, video_motion_loss
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.convert.importer import convert, make_modelscope_scheduler
from demo_t2v.weights.convert.key_maps import (
    AUTOENCODER_PREFIX,
    build_vae_from_state_dict,
    convert_unet_from_official,
    convert_unet_to_official,
    convert_vae_from_official,
)
from helpers.golden import (
    LATENTS,
    make_input,
    manifest,
    read_setup,
    recorded,
    toy_denoiser,
    weight,
    write_weights,
)

CHAIN = read_setup("chain.safetensors")


def official_state(unet):
    """Generate deterministic weights for `unet` with the official key names and shapes."""
    official = convert_unet_to_official(unet.state_dict(), unet)
    return {key: weight(key, tensor.shape) for key, tensor in official.items()}


def official_unet(**sizes):
    with torch.device("meta"):
        unet = DemoUNet(**sizes).eval()
    state = convert_unet_from_official(official_state(unet), unet)
    unet.load_state_dict(state, assign=True)
    return unet


@torch.no_grad()
def run_small_unet():
    unet = official_unet(
        block_out_channels=(64, 128, 256, 256), attention_head_dim=32, num_input_heads=2
    )
    output = unet(
        make_input("x", LATENTS),
        torch.tensor([10, 500]),
        make_input("content", (2, 77, 1024)),
        make_input("motion", (2, 77, 1024)),
        eot_index=torch.tensor([5, 9]),
    )
    maps = {f"eot_attention.{n:02d}": each for n, each in enumerate(output.eot_attention)}
    return {"eps": output.sample} | maps


@torch.no_grad()
def run_full_unet():
    output = official_unet()(
        make_input("full.x", (1, 4, 4, 16, 16)),
        torch.tensor([321]),
        make_input("full.content", (1, 77, 1024)),
        make_input("full.motion", (1, 77, 1024)),
    )
    return {"eps": output.sample}


@torch.no_grad()
def run_vae():
    shapes = manifest("vae_keys.json")
    state = {AUTOENCODER_PREFIX + key: weight(key, shape) for key, shape in shapes.items()}
    with torch.device("meta"):
        vae = build_vae_from_state_dict(state).eval()
    vae.load_state_dict(convert_vae_from_official(state, vae), assign=True)
    return {
        "moments": vae.encode(make_input("image", (1, 3, 64, 64))).latent_dist.parameters,
        "decoded": vae.decode(make_input("z", (1, 4, 8, 8))).sample,
    }


def predict(latents, timestep, conditions):
    return [toy_denoiser(latents, timestep, 1.0 if each.content else 0.6) for each in conditions]


def run_ddim(*step_counts):
    """Sample from the toy denoiser with a guidance scale of 9."""
    sampler = make_modelscope_scheduler()
    outputs = {"alphas_cumprod": sampler.alphas_cumprod}
    for steps in step_counts:
        sampler.set_timesteps(steps)
        guider = make_guidance(9.0)
        latents = make_input("noise", LATENTS)
        for timestep in sampler.timesteps:
            guided = guider(partial(predict, latents, timestep), 0.5)
            latents = sampler.step(guided, timestep, latents).prev_sample
        outputs[f"ddim_{steps}"] = latents
    return outputs


def run_losses():
    """Compute the losses of the toy denoiser for each sample."""
    noise = make_input("eps", LATENTS)
    timesteps = torch.tensor([3, 700])
    noisy = make_modelscope_scheduler().add_noise(make_input("x0", LATENTS), noise, timesteps)
    prediction = toy_denoiser(noisy, timesteps, 0.8)
    pairs = list(zip(prediction.split(1), noise.split(1), strict=True))
    motion = [video_motion_loss(*pair, space="eps") for pair in pairs]
    return {
        "xt": noisy,
        "diffusion_loss": torch.stack([diffusion_loss(*pair) for pair in pairs]),
        "video_motion_loss_eps": torch.stack(motion),
    }


def load_chain_pipeline(folder):
    """Write small weight files in the official format, and convert and load them."""
    write_weights(folder, CHAIN["shapes"])
    convert(folder, folder / "model", "float32")
    return DemoPipeline.from_pretrained(folder / "model")


@torch.no_grad()
def encode_chain_prompts(pipeline):
    negative_prompt = pipeline.config.negative_prompt
    tokenize = pipeline.make_text_conditioner().tokenize
    positive, negative = pipeline.encode_prompt(CHAIN["prompts"], negative_prompt=negative_prompt)
    return {
        "text.ids": tokenize(CHAIN["prompts"]),
        "text.negative_ids": tokenize([negative_prompt]),
        "text.content": positive.content,
        "text.motion": positive.motion,
        "text.negative_content": negative.content[:1],
        "text.negative_motion": negative.motion[:1],
    }


@torch.no_grad()
def generate_chain_case(pipeline, case):
    """Return the final latents, and the frames as floats in [0, 1]."""
    noise = recorded("chain.safetensors")[f"{case}.noise"]
    prompts = CHAIN["prompts"][: len(noise)]
    latents = pipeline(prompts, latents=noise, output_type="latent", **CHAIN["cases"][case]).frames
    return latents, pipeline.decode_latents(latents).numpy()
