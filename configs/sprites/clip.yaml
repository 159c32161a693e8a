# Stage 2 of `sprites`: CLIP, trained on captions and still frames.
task: clip
log_dir: runs/sprites/clip
num_steps: 1300
batch_size: 64
lr: 1.0e-3
weight_decay: 0.05
threads: 1
vocab_size: 900
model:
  projection_dim: 128
  text_config:
    hidden_size: 128
    intermediate_size: 512
    num_hidden_layers: 4
    num_attention_heads: 4
    max_position_embeddings: 32
  vision_config:
    image_size: 64
    patch_size: 8
    hidden_size: 96
    intermediate_size: 288
    num_hidden_layers: 3
    num_attention_heads: 3
