"""The inner optimizer: AdamW, optionally with Muon for hidden matrices."""

from collections.abc import Iterator, Mapping, Sequence

import torch
from torch import Tensor

from p2pdiloco.learn import muon
from p2pdiloco.models.accelerators import traits_of
from p2pdiloco.models.experts import mixture_names, stack_names
from p2pdiloco.models.fragment_tensors import is_sharded, local_shard, shard_like, whole
from p2pdiloco.models.presets import embedding_names, trained_parameters
from p2pdiloco.spec import InnerSpec

_ADAM_KEYS = ("step", "exp_avg", "exp_avg_sq")
"""AdamW's state. All but the step have their parameter's shape, as Muon's momentum has."""


class InnerOptimizer:
    """Steps all trained tensors of a model that is already on `device`."""

    def __init__(self, model: torch.nn.Module, spec: InnerSpec, device: torch.device) -> None:
        self.spec = spec
        """The settings, whose peak rates may be replaced between steps."""
        is_fused = traits_of(device).fuses_adamw
        self._counter_device = device if is_fused else "cpu"
        """Where AdamW counts its steps."""
        self._parameters = trained_parameters(model)
        self._hidden = hidden_matrix_names(model) if spec.optimizer == "muon" else frozenset()
        hidden = [each for name, each in self._parameters.items() if name in self._hidden]
        rest = [each for name, each in self._parameters.items() if name not in self._hidden]
        self._adam = _make_adam(rest, spec, is_fused) if rest else None
        self._muon = _make_muon(hidden, spec) if hidden else None

    def step(self, learning_rate: float) -> None:
        """Applies the gradients. The rate is AdamW's; Muon's is at the same share of its peak."""
        muon_rate = self.spec.muon_learning_rate * learning_rate / self.spec.learning_rate
        for optimizer, rate in ((self._adam, learning_rate), (self._muon, muon_rate)):
            if optimizer is not None:
                for group in optimizer.param_groups:
                    group["lr"] = rate
                optimizer.step()

    def reserve(self) -> None:
        """Makes the moments that the next `step` needs. Unlike that step, this can be repeated if
        memory runs out, and fused AdamW then allocates nothing."""
        for name, parameter in self._parameters.items():
            states = self._optimizer_of(name).state
            if parameter.grad is not None and not states.get(parameter):
                states[parameter] = {
                    key: torch.zeros((), device=self._counter_device)
                    if key == "step"
                    else torch.zeros_like(parameter)
                    for key in self._keys_of(name)
                }

    def zero_grad(self) -> None:
        """Frees the gradients."""
        for parameter in self._parameters.values():
            parameter.grad = None

    def state(self) -> dict[str, Tensor]:
        """The moments on the CPU, each named `key/parameter`."""
        return {name: value.cpu().contiguous() for name, value in self.moments()}

    def moments(self) -> Iterator[tuple[str, Tensor]]:
        """Yields each moment whole, so all ranks of a sharded model must iterate together."""
        for name, parameter in self._parameters.items():
            for key, value in self._optimizer_of(name).state.get(parameter, {}).items():
                yield f"{key}/{name}", whole(value)

    def restore(self, tensors: Mapping[str, Tensor]) -> None:
        """The inverse of `state`. After a KeyError or ValueError nothing has changed."""
        left = dict(tensors)
        states = {name: self._take_state(name, left) for name in self._parameters}
        if left:
            raise ValueError(f"the model has no tensor for {min(left)}")
        for name, state in states.items():
            if state:
                self._optimizer_of(name).state[self._parameters[name]] = state

    def _take_state(self, name: str, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        keys = self._keys_of(name)
        if f"{keys[0]}/{name}" not in tensors:
            return {}  # never had a gradient
        state = {key: tensors.pop(f"{key}/{name}") for key in keys}
        parameter = self._parameters[name]
        shape = parameter.shape
        if any(value.shape != shape for key, value in state.items() if key != "step"):
            raise ValueError(f"the moments of {name} are not of shape {tuple(shape)}")
        return {
            key: value.to(self._counter_device) if key == "step" else _placed_like(value, parameter)
            for key, value in state.items()
        }

    def _keys_of(self, name: str) -> tuple[str, ...]:
        return (muon.STATE_KEY,) if name in self._hidden else _ADAM_KEYS

    def _optimizer_of(self, name: str) -> torch.optim.Optimizer:
        optimizer = self._muon if name in self._hidden else self._adam
        assert optimizer is not None
        return optimizer


def hidden_matrix_names(model: torch.nn.Module) -> frozenset[str]:
    """The trained matrices and stacks of experts, but no embedding, head, router or bias. An image
    classifier's head is whatever lies outside its base model."""
    trained = trained_parameters(model)
    if getattr(model, "main_input_name", None) == "pixel_values":
        base = f"{model.base_model_prefix}."
        trained = {name: each for name, each in trained.items() if name.startswith(base)}
    matrices = frozenset(name for name, each in trained.items() if each.ndim == 2)
    stacks = stack_names(model).intersection(trained)
    return (matrices - embedding_names(model) - mixture_names(model)) | stacks


def _placed_like(values: Tensor, parameter: Tensor) -> Tensor:
    if not is_sharded(parameter):
        return values.to(parameter.device)
    placed = torch.zeros_like(parameter)
    local_shard(placed).copy_(shard_like(values, parameter))
    return placed


def _make_muon(matrices: Sequence[Tensor], spec: InnerSpec) -> torch.optim.Optimizer:
    make = muon.ShardedMuon if is_sharded(matrices[0]) else muon.Muon
    return make(matrices, spec.muon_learning_rate, spec.weight_decay, spec.muon_momentum)


def _make_adam(parameters: Sequence[Tensor], spec: InnerSpec, fused: bool) -> torch.optim.AdamW:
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
        fused=fused or None,  # False would also rule out the foreach kernels
    )
