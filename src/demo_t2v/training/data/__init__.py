"""The denoiser's data pipeline, from datasets to micro-batches.

- `sources`: open the configured datasets for random access.
- `overview`: summarize the videos and warn about problems before training starts.
- `features`: compute latents, token ids and other training inputs from a clip.
- `feature_cache`, `chunks`: store those features on disk, one chunk of clips at a time.
- `chunk_encoder`: encode one chunk in parts, so that the work can be resumed.
- `fingerprints`, `video_versions`: detect data that changed after it was cached or trained on.
- `order`: map a sample index to a dataset, an epoch and a clip.
- `holdout`: keep the validation videos out of training.
- `samples`: load samples from the cache, on the fly or from shards.
- `prefetch`: load the next micro-batch during the current step, in a thread or in workers.
"""
