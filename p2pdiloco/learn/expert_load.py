"""Counts the tokens that the routers send to each expert in training."""

from functools import partial

import torch
from torch import Tensor

from p2pdiloco.models.experts import expert_modules


class ExpertCounter:
    """Counts tokens with forward hooks, which run on the device and never wait for it.

    Padding is left out, and a node of a prefix tree counts once for each of its examples. Gradient
    checkpointing counts every token twice, so only the shares within a layer are meaningful.
    Experts that are not called with the routers' choices are not counted.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        self._counts: dict[str, Tensor] = {}
        self._mask: Tensor | None = None
        layers = {
            name: module
            for name, module in expert_modules(model).items()
            if hasattr(module, "num_experts")
        }
        for name, module in layers.items():
            module.register_forward_pre_hook(partial(self._count, name))
        if layers:
            model.register_forward_pre_hook(self._note_mask, with_kwargs=True)

    def take(self) -> dict[str, list[int]]:
        """Returns the counts since the last call, by layer and expert. A dense model has none."""
        counts = self._counts
        self._counts = {}
        return {name: each[:-1].tolist() for name, each in counts.items()}

    def _note_mask(self, _model: object, _inputs: object, options: dict[str, object]) -> None:
        mask = options.get("attention_mask")
        self._mask = mask.flatten() if isinstance(mask, Tensor) and mask.ndim == 2 else None

    def _count(self, name: str, module: torch.nn.Module, inputs: tuple[object, ...]) -> None:
        """Counts the router's choices, which are a layer's second input.

        They are int64 [tokens, experts per token]. One extra bin takes indices beyond the last
        expert.
        """
        chosen = inputs[1] if len(inputs) > 1 else None
        if not module.training or not isinstance(chosen, Tensor) or chosen.is_floating_point():
            return
        extra_bin = module.num_experts
        assert isinstance(extra_bin, int)
        bins = chosen.long().clamp(max=extra_bin)
        weights = torch.ones_like(bins)
        if self._mask is not None and len(self._mask) == len(bins):
            weights *= self._mask[:, None]
        if name not in self._counts:
            self._counts[name] = bins.new_zeros(extra_bin + 1)
        self._counts[name].index_add_(0, bins.flatten(), weights.flatten())
