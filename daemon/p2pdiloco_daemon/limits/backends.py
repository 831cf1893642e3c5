"""The rollout worker's backends, and its device and cache size."""

from importlib.util import find_spec

from p2pdiloco.errors import UserError, install_command
from p2pdiloco.models.config_sizes import config_sizes
from p2pdiloco.models.devices import best_traits
from p2pdiloco.spec import RunSpec

TORCH = "torch"
"""`rollout.engine`, with drafts."""
VLLM = "vllm"
"""`rollout.vllm_engine`, which needs the extra `vllm`."""
BACKENDS = (TORCH, VLLM)

CACHE_BYTES_MIN = 1 << 28
"""The KV cache of a run with short sequences."""
CACHED_TRAJECTORIES = 2
"""An rl run's cache holds so many of the longest trajectories: a row, and its prefix for the next
turn."""
_SPARE_TOKENS = 64
"""Rows are rounded up to multiples of this."""


def rollout_device(device: str) -> str:
    """Returns the worker's device: the CPU in place of a GPU that may lack float64."""
    return device if best_traits(device).has_float64 else "cpu"


def cache_bytes(spec: RunSpec) -> int:
    """Returns the limit of the worker's KV cache, which is allocated only as needed."""
    return max(CACHE_BYTES_MIN, trajectory_cache_bytes(spec))


def trajectory_cache_bytes(spec: RunSpec) -> int:
    """Returns the cache that an rl run's trajectories need; 0 for a preset, where it is little."""
    if not spec.rl:
        return 0
    shape = config_sizes(spec)
    token_bytes = 2 * 4 * shape.num_layers * shape.num_key_value_heads * shape.head_size
    return CACHED_TRAJECTORIES * (spec.data.sequence_length + _SPARE_TOKENS) * token_bytes


def require_backend(backend: str) -> None:
    """Raises UserError if the backend is not installed, which would crash-loop the worker."""
    if backend == VLLM and find_spec("vllm") is None:
        raise UserError(
            "--rollout-backend vllm needs vLLM, which is not installed: "
            + install_command("vllm>=0.32,<0.34")
        )
