"""The rollout worker's backends."""

from importlib.util import find_spec

from p2pdiloco.errors import UserError, install_command

TORCH = "torch"
"""`rollout.engine`."""
VLLM = "vllm"
"""`rollout.vllm_engine`, which needs vLLM."""
BACKENDS = (TORCH, VLLM)


def require_backend(backend: str) -> None:
    """Raises UserError if the backend is not installed, which would crash-loop the worker."""
    if backend == VLLM and find_spec("vllm") is None:
        raise UserError(
            "--rollout-backend vllm needs vLLM, which is not installed: "
            f"{install_command('vllm>=0.36,<0.37')}"
        )
