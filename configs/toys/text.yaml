# Pretrains the text encoder that initializes both branches, by predicting 16x16 clips from
# captions.
task: motion_encoder
world: toys
log_dir: runs/toys/text
num_steps: 3000
batch_size: 64
optimizer: muon
lr: 2.0e-3
lr_schedule: constant
decay_steps: 700
warmup_steps: 30
threads: 1
vocab_size: 1400
resolution: 16
log_interval: 25
save_ckp_interval: 100
model:
  hidden_size: 128
  intermediate_size: 512
  num_hidden_layers: 4
  num_attention_heads: 4
  max_position_embeddings: 77
