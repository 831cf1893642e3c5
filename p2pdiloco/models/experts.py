"""Finds the parts of a mixture of experts, by transformers 5's conventions.

A module whose class is named `...Experts` holds the experts of one layer. Each of its weights
stacks their matrices in one tensor of shape [experts, rows, columns].

In a merge by the mean, an expert moves in proportion to the members that use it, as in data
parallelism.
"""

import torch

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
        vars(model)[_COEFFICIENT_KEYS[0]] = 0.0
