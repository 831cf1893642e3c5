"""The rollout worker's backends."""

from importlib.metadata import version
from importlib.util import find_spec

from p2pdiloco.errors import UserError, install_command

TORCH = "torch"
"""`rollout.engine`."""
VLLM = "vllm"
"""`rollout.vllm_engine`, which needs vLLM."""
BACKENDS = (TORCH, VLLM)

_VLLM_MINORS = ("0.32.", "0.33.")
"""Later ones lack the model runner that `rollout.vllm_runner` wraps."""


def require_backend(backend: str) -> None:
    """Raises UserError if the backend is not installed, which would crash-loop the worker."""
    if backend != VLLM:
        return
    found = version("vllm") if find_spec("vllm") else None
    if not (found and found.startswith(_VLLM_MINORS)):
        problem = f"0.32 or 0.33, found {found}" if found else "which is not installed"
        raise UserError(
            f"--rollout-backend vllm needs vLLM{'' if found else ','} {problem}: "
            f"{install_command('vllm>=0.32,<0.34')}; that downgrades transformers, so then run "
            f"{install_command('transformers>=5.27.1,<5.28')}"
        )
