"""The step cache, which reuses UNet features across denoising steps.

DeepCache (arXiv 2312.00858) exploits the fact that deep UNet features change slowly between steps.
The full model runs only on every n-th step. On the steps in between, only the first and last layers
run. These two layers are joined by the outermost skip connection, and the last layer's other input
is read from the cache.

TaylorSeers (arXiv 2503.06923) extrapolates the cached features with a Taylor expansion, using
finite differences between full steps as derivatives. The `forecast` mode applies a first-order
version of this method to the input of the last layer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal

if TYPE_CHECKING:
    from torch import Tensor

CacheName = Literal["deep", "forecast"]
MIN_FORECAST_INTERVALS: Final = 8
"""The minimum number of cache intervals that a run must span to use the `forecast` mode.

With fewer intervals, each interval covers too much of the noise schedule for linear extrapolation
to be accurate.
"""


@dataclass(frozen=True)
class CacheConfig:
    """Configuration of the step cache, for `DemoPipeline.enable_cache`.

    Args:
        name: `"deep"` reuses cached features unchanged, and `"forecast"` extrapolates them
            linearly.
        interval: Number of steps between full forward passes. An interval of 1 runs the full model
            at every step.

    Raises:
        ValueError: If `name` is unknown or `interval` is less than 1.
    """

    name: CacheName = "deep"
    interval: int = 2

    def __post_init__(self) -> None:
        if self.name not in ("deep", "forecast"):
            raise ValueError(f"`cache` must be 'deep' or 'forecast', but got {self.name!r}.")
        if self.interval < 1:
            raise ValueError(f"`cache_interval` must be at least 1, but got {self.interval}.")

    def check(self, scheduler: Any, num_steps: int) -> None:
        """Raise ValueError if the step cache does not support the scheduler or the step count."""
        if getattr(scheduler, "order", 1) > 1:
            raise ValueError(
                f"The step cache does not support {type(scheduler).__name__}, which calls the "
                "model multiple times per step. Use a scheduler that calls the model once per "
                "step, such as dpm++."
            )
        if num_steps < self.interval:
            raise ValueError(
                f"`cache_interval` must be at most the number of steps ({num_steps}), but got "
                f"{self.interval}."
            )
        if self.name == "forecast" and num_steps < MIN_FORECAST_INTERVALS * self.interval:
            raise ValueError(
                "The step cache's `forecast` mode needs at least "
                f"{MIN_FORECAST_INTERVALS * self.interval} steps with an interval of "
                f"{self.interval}, but got {num_steps}. Use the `deep` mode or a smaller interval."
            )


class PassCache:
    """Caches the features of a single UNet forward pass across denoising steps."""

    def __init__(self, config: CacheConfig) -> None:
        self._interval = config.interval
        self._step = 0
        # (step, features) of the most recent full passes
        self._history: deque[tuple[int, Tensor]] = deque(
            maxlen=2 if config.name == "forecast" else 1
        )

    @property
    def complete(self) -> bool:
        """True if the current step must run the full model."""
        return not self._history or self._step - self._history[-1][0] >= self._interval

    def start_step(self, step: int) -> None:
        """Advance to the given zero-based step."""
        self._step = step

    def store(self, features: Tensor) -> None:
        """Store the features of a full pass."""
        self._history.append((self._step, features))

    def load(self) -> Tensor:
        """Return the cached features, extrapolated linearly if two full passes are stored.

        Given full passes at steps a < b, the features at step s are
        f(b) + (s - b) / (b - a) * (f(b) - f(a)).
        """
        first, earlier = self._history[0]
        last, features = self._history[-1]
        if first == last:
            return features
        return features + (self._step - last) / (last - first) * (features - earlier)


class StepCache:
    """Cached features for all forward passes of one pipeline call.

    A single denoising step can run the UNet several times: once for each window of a long video,
    and again without the motion branch for bypass guidance. Each of these passes has its own cache.
    If a pass has no counterpart in the previous step, for example because guidance has just turned
    on or off, there are no cached features and the full model runs.
    """

    def __init__(self, config: CacheConfig) -> None:
        self._config = config
        self._step = -1
        # Keyed by (n, key), where n counts the earlier passes in the step with the same key.
        self._passes: dict[tuple[int, Hashable], PassCache] = {}
        self._previous: dict[tuple[int, Hashable], PassCache] = {}

    def next_step(self) -> None:
        """Start a new step and drop the caches that the previous step did not use."""
        self._step += 1
        self._previous = self._passes
        self._passes = {}

    def get_next_pass_cache(self, key: Hashable) -> PassCache:
        """Return the cache for the next forward pass. `key` identifies the pass's conditioning."""
        numbered = (sum(other == key for _, other in self._passes), key)
        cache = self._previous.get(numbered) or PassCache(self._config)
        cache.start_step(self._step)
        self._passes[numbered] = cache
        return cache


class CachingMixin:
    """Adds the step cache to a pipeline. It is disabled by default."""

    scheduler: Any
    _cache_config: CacheConfig | None = None

    def enable_cache(self, config: CacheConfig | Any) -> None:
        """Enable the step cache, which reuses UNet features across denoising steps.

        Args:
            config: The mode and interval, which replace any previous ones.

        Raises:
            ValueError: If `config` is not a `CacheConfig`. The diffusers cache configs are not
                supported because their hooks require a transformer model.
        """
        if not isinstance(config, CacheConfig):
            raise ValueError(
                f"{type(config).__name__} is not supported by this UNet. Pass a "
                "`demo_t2v.diffusion.caching.CacheConfig` instead."
            )
        self._cache_config = config

    def disable_cache(self) -> None:
        """Disable the step cache, so that every step runs the full model."""
        self._cache_config = None

    @property
    def is_cache_enabled(self) -> bool:
        """True if the step cache is enabled."""
        return self._cache_config is not None

    def check_cache(self, num_steps: int) -> None:
        """Raise ValueError if the step cache does not support the scheduler or the step count."""
        if self._cache_config is not None:
            self._cache_config.check(self.scheduler, num_steps)

    def start_cache(self, num_steps: int, output_attention: bool = False) -> StepCache | None:
        """Create an empty step cache for one pipeline call, or return None if it is disabled.

        Raises:
            ValueError: If the cache is incompatible with the scheduler or the step count, or if
                `output_attention` is set, because attention maps require all layers to run.
        """
        if self._cache_config is None:
            return None
        self.check_cache(num_steps)
        if output_attention:
            raise ValueError(
                "`output_attention` cannot be used with the step cache. Call `disable_cache()` "
                "first."
            )
        return StepCache(self._cache_config)
