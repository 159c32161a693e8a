"""The denoiser's data pipeline, from datasets to micro-batches.

- `sources`: open the configured datasets for random access.
- `overview`: summarize the videos and warn about problems before training starts.
- `features`: compute latents, token ids and other training inputs from a clip.
- `feature_cache`: store those features on disk. Its docstring says when they are encoded again.
    - `chunks`: split a dataset into the chunks that are cached together.
    - `cache_files`, `cache_metadata`, `upgrades`: the stored format, now and in earlier releases.
    - `cache_staleness`: decide which files must be encoded, and why.
    - `video_versions`, `cache_inputs`: detect changed videos, captions and other inputs.
    - `cache_writer`, `chunk_encoder`: encode each chunk in parts, so that the work can be resumed.
    - `cache_space`, `cache_ranks`: check the disk space, and coordinate the ranks.
    - `cache_reader`: read the clips of a complete cache.
- `fingerprints`: detect data that changed after it was trained on.
- `order`: map a sample index to a dataset, an epoch and a clip.
- `holdout`: keep the validation videos out of training.
- `samples`: load samples from the cache, on the fly or from shards.
- `prefetch`: load the next micro-batch during the current step, in a thread or in workers.
"""
