"""The inner optimizer: AdamW, optionally with Muon for hidden matrices, or an extension's."""

from collections.abc import Iterator, Mapping, Sequence
from pkgutil import resolve_name

import torch
from torch import Tensor

from p2pdiloco.models.experts import mixture_names, stack_names
from p2pdiloco.models.fragment_tensors import is_sharded, local_shard, shard_like, whole
from p2pdiloco.models.hardware.accelerators import traits_of
from p2pdiloco.models.presets import embedding_names, trained_parameters
from p2pdiloco.registry import OPTIMIZERS
from p2pdiloco.spec import InnerSpec


class InnerOptimizer:
    """Steps all trained tensors of a model that is already on `device`."""

    def __init__(self, model: torch.nn.Module, spec: InnerSpec, device: torch.device) -> None:
        self.spec = spec
        """The settings, whose peak rates may be replaced between steps."""
        self._device = device
        self._parameters = trained_parameters(model)
        # AdamW takes the parameters that the spec's optimizer does not cover.
        covered = hidden_matrix_names(model) if spec.optimizer == "muon" else self._parameters
        self._kinds = {
            name: spec.optimizer if name in covered else "adamw" for name in self._parameters
        }
        """The name of each parameter's optimizer."""
        self._optimizers: dict[str, torch.optim.Optimizer] = {}
        for kind in sorted(set(self._kinds.values())):
            group = [each for name, each in self._parameters.items() if self._kinds[name] == kind]
            make_optimizer = resolve_name(OPTIMIZERS[kind].factory)
            self._optimizers[kind] = make_optimizer(group, spec)

    def step(self, learning_rate: float) -> None:
        """Applies the gradients at this learning rate.

        Muon's rate is the same share of Muon's peak as `learning_rate` is of AdamW's.
        """
        muon_rate = self.spec.muon_learning_rate * learning_rate / self.spec.learning_rate
        for kind, optimizer in self._optimizers.items():
            for group in optimizer.param_groups:
                group["lr"] = muon_rate if kind == "muon" else learning_rate
            optimizer.step()

    def reserve(self) -> None:
        """Allocates the moments that the next `step` needs.

        Unlike `step`, this can be repeated if memory runs out. Fused AdamW then allocates nothing.
        """
        for name, parameter in self._parameters.items():
            states = self._optimizer_of(name).state
            if parameter.grad is not None and not states.get(parameter):
                states[parameter] = self._initial_state(name)

    def zero_grad(self) -> None:
        """Frees the gradients."""
        for parameter in self._parameters.values():
            parameter.grad = None

    def state(self) -> dict[str, Tensor]:
        """Returns the moments on the CPU, each under the name `key/parameter`."""
        return {name: value.cpu().contiguous() for name, value in self.moments()}

    def moments(self) -> Iterator[tuple[str, Tensor]]:
        """Yields each moment with its name. All ranks of a sharded model must iterate together."""
        for name, parameter in self._parameters.items():
            for key, value in self._optimizer_of(name).state.get(parameter, {}).items():
                yield f"{key}/{name}", whole(value)

    def restore(self, tensors: Mapping[str, Tensor]) -> None:
        """Loads the result of `state`. If it raises KeyError or ValueError, nothing has changed."""
        unclaimed = dict(tensors)
        states = {}
        for name in self._parameters:
            states[name] = self._take_state(name, unclaimed)
        if unclaimed:
            raise ValueError(f"the model has no tensor for {min(unclaimed)}")
        for name, state in states.items():
            if state:
                self._optimizer_of(name).state[self._parameters[name]] = state

    def _initial_state(self, name: str) -> dict[str, Tensor]:
        """Returns one parameter's step counter and moments, all zero."""
        state = {}
        for key in self._keys_of(name):
            if key == "step":
                state[key] = torch.zeros((), device=self._counter_device(name))
            else:
                state[key] = torch.zeros_like(self._parameters[name])
        return state

    def _take_state(self, name: str, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        """Removes one parameter's moments from `tensors`, and returns them on the right devices."""
        keys = self._keys_of(name)
        if not keys or f"{keys[0]}/{name}" not in tensors:
            return {}  # the parameter has never had a gradient
        state = {key: tensors.pop(f"{key}/{name}") for key in keys}
        parameter = self._parameters[name]
        shape = parameter.shape
        if any(value.shape != shape for key, value in state.items() if key != "step"):
            raise ValueError(f"the moments of {name} are not of shape {tuple(shape)}")
        counter_device = self._counter_device(name)
        return {
            key: value.to(counter_device) if key == "step" else _placed_like(value, parameter)
            for key, value in state.items()
        }

    def _keys_of(self, name: str) -> tuple[str, ...]:
        return tuple(OPTIMIZERS[self._kinds[name]].state_keys)

    def _optimizer_of(self, name: str) -> torch.optim.Optimizer:
        return self._optimizers[self._kinds[name]]

    def _counter_device(self, name: str) -> torch.device | str:
        """Returns the device on which torch's optimizer keeps this parameter's step counter."""
        return self._device if self._optimizer_of(name).defaults.get("fused") else "cpu"


def hidden_matrix_names(model: torch.nn.Module) -> frozenset[str]:
    """Returns the names of the trained matrices and stacks of experts, which Muon updates.

    Embeddings, heads, routers and biases are left out. An image classifier's head is whatever lies
    outside its base model.
    """
    trained = trained_parameters(model)
    if getattr(model, "main_input_name", None) == "pixel_values":
        base = f"{model.base_model_prefix}."
        trained = {name: each for name, each in trained.items() if name.startswith(base)}
    matrices = frozenset(name for name, each in trained.items() if each.ndim == 2)
    stacks = stack_names(model).intersection(trained)
    return (matrices - embedding_names(model) - mixture_names(model)) | stacks


def _placed_like(values: Tensor, parameter: Tensor) -> Tensor:
    """Returns the values on the parameter's device, and sharded like the parameter."""
    if not is_sharded(parameter):
        return values.to(parameter.device)
    placed = torch.zeros_like(parameter)
    local_shard(placed).copy_(shard_like(values, parameter))
    return placed


def make_adamw(parameters: Sequence[Tensor], spec: InnerSpec) -> torch.optim.Optimizer:
    """Builds AdamW, with weight decay on matrices only, not on norms and biases."""
    matrices = [parameter for parameter in parameters if parameter.ndim >= 2]
    vectors = [parameter for parameter in parameters if parameter.ndim < 2]
    groups = [
        {"params": matrices, "weight_decay": spec.weight_decay},
        {"params": vectors, "weight_decay": 0.0},
    ]
    return torch.optim.AdamW(
        [group for group in groups if group["params"]],
        lr=spec.learning_rate,
        betas=spec.betas,
        # False would also rule out the foreach kernels.
        fused=traits_of(parameters[0].device).fuses_adamw or None,
    )
