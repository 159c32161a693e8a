# demo-t2v generate --config configs/inference.yaml [key=value ...]
# Keys follow diffusers; the keys of the official code are accepted too. Omitted keys use the model's
# defaults.
# model: tiny                # built-in model, folder or Hub repository; default: chosen per prompt
out: outputs
infer_dataset:
  type: csv
  csv_path: prompts/examples.csv
  repeat_times: 1            # videos per prompt
batch_size: 4                # videos per batch
decode_chunk_size: 16        # frames per VAE call
# num_frames: 16
# height: 128                # pixels
# width: 128
# scheduler: dpm++           # or ddim, unipc, euler, euler_a, heun, lcm, ddpm
# num_inference_steps: 50
# guidance_scale: 9.0
# guidance_interval: 0.5-1   # noise levels at which CFG is applied; other steps cost half as much
# preset: fast               # or balanced, best; replaces scheduler, steps and guidance interval
# negative_prompt: blurry    # "" is the empty prompt
seed: 0
fps: 8                       # remove for Wan and LTX, which have their own rates
format: mp4                  # mp4, webm, gif or png
# motion_prompt: it jumps    # prompt for the motion encoder; default: the content prompt
# motion: {0: it walks, 8: it jumps}  # timeline: motion prompts by start frame
# speed: slow                # or fast, 1.4x, 4px (per frame), 0.25sides/s
# motion_strength: 1.0       # 0 disables the motion branch
# device: auto               # auto, cpu, cuda, cuda:1, mps, xpu, ...
# dtype: auto                # auto, float32, bfloat16 or float16
# offload: none              # none (automatic), model, sequential, or group for Wan and LTX
# max_memory: 8GB            # selects the decode chunk size and offloading strategy
# lora: FILE                 # LoRA file, folder or Hub repository
# lora_strength: 1.0
# engine: local              # or ray
# workers: 2                 # number of Ray actors
# deepspeed_config: configs/deepspeed/inference.json
