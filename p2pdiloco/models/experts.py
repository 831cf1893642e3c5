"""Finds the parts of a mixture of experts by transformers 5's conventions, and counts their load.

A module whose class is named `...Experts` holds the experts of one layer. Each of its weights
stacks their matrices in one tensor of shape [experts, rows, columns].

In a merge by the mean, an expert moves in proportion to the members that use it, as in data
parallelism.
"""

from functools import partial

import torch
from torch import Tensor

_MIXTURE_PARTS = frozenset({"gate", "router", "experts"})
_COEFFICIENT_KEYS = ("router_aux_loss_coef", "aux_loss_coef")


def expert_modules(model: torch.nn.Module) -> dict[str, torch.nn.Module]:
    """Returns the modules that hold experts, by name and in the order of the layers."""
    modules = model.named_modules()
    return {name: each for name, each in modules if type(each).__name__.endswith("Experts")}


def stack_names(model: torch.nn.Module) -> frozenset[str]:
    """Returns the names of the tensors that hold one matrix for each expert."""
    return frozenset(
        name
        for prefix, module in expert_modules(model).items()
        for name, parameter in module.named_parameters(prefix, recurse=False)
        if parameter.ndim == 3
    )


def mixture_names(model: torch.nn.Module) -> frozenset[str]:
    """Returns the names of all tensors of routers and routed experts. A dense model has none."""
    if not expert_modules(model):
        return frozenset()
    names = [name for name, _ in model.named_parameters()]
    return frozenset(name for name in names if _MIXTURE_PARTS.intersection(name.split(".")))


def balancing_coefficient(model: torch.nn.Module) -> float:
    """Returns the weight that transformers gives the routers' balancing loss, or else 0."""
    config = getattr(model, "config", None)
    holders = (model, getattr(config, "text_config", config))
    values = (getattr(holder, key, None) for holder in holders for key in _COEFFICIENT_KEYS)
    coefficient = next((float(value) for value in values if value is not None), 0.0)
    if not coefficient:
        return 0.0
    # Some architectures with a coefficient can also be configured without experts.
    is_mixture = getattr(config, "is_moe", False) or expert_modules(model)
    return coefficient if is_mixture else 0.0


def balance_on_request(model: torch.nn.Module) -> None:
    """Turns off the balancing loss unless the config asks for router logits, as transformers does.

    The config keeps its coefficient.
    """
    config = getattr(model, "config", None)
    holders = (config, getattr(config, "text_config", None))
    if not any(getattr(holder, "output_router_logits", False) for holder in holders):
        # `balancing_coefficient` reads this attribute before any other.
        vars(model)[_COEFFICIENT_KEYS[0]] = 0.0


class ExpertCounter:
    """Counts the tokens that each expert gets in training, without waiting for the device.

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
