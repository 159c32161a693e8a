"""Write `video.mp4` with diffusers and PyAV alone. The arguments are MODEL DEVICE STEPS."""

import sys

import av
import torch
from diffusers import TextToVideoSDPipeline

from support.gpu.settings import FULL, GUIDANCE_SCALE, PROMPT, SMALL


def main(model: str, device: str, steps: str) -> None:
    workload, dtype = (SMALL, torch.float32) if device == "cpu" else (FULL, torch.float16)
    pipeline = TextToVideoSDPipeline.from_pretrained(model, torch_dtype=dtype).to(device)
    frames = pipeline(
        PROMPT,
        height=workload.resolution,
        width=workload.resolution,
        num_frames=workload.frames,
        num_inference_steps=int(steps),
        guidance_scale=GUIDANCE_SCALE,
        output_type="pil",
    ).frames[0]
    with av.open("video.mp4", "w") as video:
        stream = video.add_stream("h264", rate=8)
        stream.width, stream.height = frames[0].size
        for frame in frames:
            video.mux(stream.encode(av.VideoFrame.from_image(frame)))
        video.mux(stream.encode())


if __name__ == "__main__":
    main(*sys.argv[1:])
