"""Gradient checkpointing that keeps the layers' inputs in RAM until the backward pass.

transformers offers this with pinned memory only. WSL allows a gigabyte or two of that, and torch
rounds pinned blocks up to powers of two and keeps them, so their total could not be planned.
"""

from collections.abc import Callable

from torch.autograd.graph import save_on_cpu
from torch.utils.checkpoint import checkpoint
from transformers import PreTrainedModel


def enable_offloading(model: PreTrainedModel) -> None:
    """Checkpoints each layer, with its input in RAM. The gradient keeps its bits."""
    # The public method would also make the embeddings a leaf, which would keep them on the GPU.
    model._set_gradient_checkpointing(True, _checkpoint_in_ram)


def _checkpoint_in_ram(forward: Callable[..., object], *inputs: object) -> object:
    with save_on_cpu():
        return checkpoint(forward, *inputs, use_reentrant=False)
