"""The rollout worker's backends, and which of them can handle a run."""

import os
import shutil
import sys
from pathlib import Path

from p2pdiloco.errors import UserError
lazy from p2pdiloco.models.memory.fit import stored_precision
lazy from p2pdiloco.spec import RunSpec

TORCH = "torch"
"""The built-in backend, `rollout.engine`."""
VLLM = "vllm"
"""The backend `rl.worker.vllm`, which needs the program `vllm`."""
BACKENDS = (TORCH, VLLM)

VLLM_INSTALL = "uv tool install --python 3.12 'vllm>=0.36,<0.37'"
"""The command that installs vLLM. vLLM pins its own torch, so it cannot share our environment."""


def require_backend(backend: str) -> None:
    """Raises UserError if the backend is not installed."""
    if backend == VLLM:
        vllm_program()


def vllm_program() -> str:
    """Returns the path of the program `vllm`, or raises UserError.

    A service may have a shortened PATH, so the folders that uv and pip install to are searched too.
    """
    folders = (os.environ.get("PATH", ""), Path.home() / ".local/bin", Path(sys.executable).parent)
    found = shutil.which("vllm", path=os.pathsep.join(map(str, folders)))
    if found:
        return os.path.abspath(found)
    raise UserError(
        "--rollout-backend vllm needs the program vllm, which is not on the PATH; install it in an "
        f"environment of its own: {VLLM_INSTALL}"
    )


def why_not_vllm(spec: RunSpec, precision: str | None = None) -> str | None:
    """Returns why vLLM cannot take this run, as far as the spec and `--precision` tell."""
    if spec.adapter is None:
        return "vLLM can only update adapters, but this run trains all weights"
    if "4bit" in (precision, stored_precision(spec)):
        return "vLLM cannot load this node's 4-bit base model"
    return None if sys.platform == "linux" else "vLLM needs Linux"
