"""Checks a script's model against its run, and sets its fixed tensors.

Every rank of a sharded model must make the same calls.
"""

from collections.abc import Iterator, Mapping, Sequence

from safetensors import safe_open
from torch import Tensor, nn
from torch.optim import Optimizer

from p2pdiloco.errors import UserError
from p2pdiloco.models.attached.module_file import ModuleLayout, ModuleTensor, digest_of, read_layout
from p2pdiloco.models.attached.module_state import ModuleState, unwrapped
from p2pdiloco.models.fragment_tensors import local_shard, shard_like
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles

PROBLEMS_SHOWN = 5

_PEFT_PREFIX = "base_model.model."
"""The prefix that a PeftModel adds to tensor names. A run with its own adapter has names without
it."""


class MatchedState(Mapping[str, Tensor]):
    """A script's tensors under the names that the run uses.

    The constructor raises UserError unless the model matches the run.
    """

    def __init__(self, model: nn.Module, spec: RunSpec, layout: ModuleLayout) -> None:
        self._state = ModuleState(model)
        self._layout = layout
        own = {name: name for name in self._state} | self._state.aliases
        if spec.adapter:
            own = {_as_in_adapter_run(name): first for name, first in own.items()}
        self._names = {name: own[name] for name in layout.tensors if name in own}
        problems = [*self._missing(spec), *self._surplus(spec), *_adapter_problems(model, spec)]
        if not problems:
            problems = list(self._other_values())
        if problems:
            shown = problems[:PROBLEMS_SHOWN]
            if len(problems) > PROBLEMS_SHOWN:
                shown.append(f"and {len(problems) - PROBLEMS_SHOWN} more")
            raise UserError(
                f"the model does not match the run {spec.name}:"
                + "".join(f"\n  {line}" for line in shown)
            )

    def __getitem__(self, name: str) -> Tensor:
        return self._state[self._names[name]]

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)

    def set_fixed(self, values: Mapping[str, Tensor]) -> None:
        """Overwrites the fixed tensors that the run carries."""
        for name in sorted(values.keys() & self._names.keys()):
            if values[name].shape != self[name].shape:
                raise UserError(f"the run's values of {name} have another shape than its layout")
            local_shard(self[name]).copy_(shard_like(values[name], self[name]))

    @property
    def fixed(self) -> list[str]:
        """The names of the tensors that the run does not merge."""
        return [name for name in self._layout.names("fixed") if name in self._names]

    def _missing(self, spec: RunSpec) -> Iterator[str]:
        """Yields a problem for each run tensor that the model lacks or has in another form."""
        first_run_names: dict[str, str] = {}
        for name, wanted in self._layout.tensors.items():
            if name not in self._names:
                if spec.model.module or wanted.role != "fixed":
                    yield f"{name}: the run has it, but the model does not"
                continue
            shape = tuple(self[name].shape)
            if shape != wanted.shape:
                yield f"{name}: the run has the shape {wanted.shape}, the model {shape}"
                continue
            first_name = first_run_names.setdefault(self._names[name], name)
            if first_name != name:
                yield f"{name}: the model ties it to {first_name}, but the run does not"
            elif wanted.role == "fixed" and self[name].requires_grad:
                yield f"{name}: the run keeps it frozen, but the model trains it"
            elif wanted.role != "fixed" and not self[name].is_floating_point():
                yield f"{name}: the run has floats, the model {self[name].dtype}"

    def _surplus(self, spec: RunSpec) -> Iterator[str]:
        """Yields a problem for each tensor of the model that the run lacks.

        If nodes build the model themselves, the run does not list all frozen tensors, so only
        trained ones are checked.
        """
        matched = set(self._names.values())
        for name, tensor in self._state.items():
            if name in matched or not (spec.model.module or tensor.requires_grad):
                continue
            tied = self._layout.aliases.get(name)
            if tied:
                yield f"{name}: the run ties it to {tied}, but the model does not"
            else:
                yield f"{name}: the model has it, but the run does not"

    def _other_values(self) -> Iterator[str]:
        """Yields a problem for each frozen tensor whose digest differs from the run's."""
        for name in self._names:
            digest = self._layout.tensors[name].digest
            if digest and digest != digest_of(self[name]):
                yield f"{name}: it is frozen, and has other values than in the run"


def layout_of(spec: RunSpec, files: RunFiles) -> ModuleLayout:
    """Returns the layout that a model must have to attach to this run.

    For the base under a run's own adapter, the layout lists only the vectors. They are enough to
    tell checkpoints apart, and quantization does not change them.
    """
    assert spec.genesis
    signed = {
        t.name: ModuleTensor(shape=t.shape, role="buffer" if t.is_buffer else "trained")
        for t in spec.genesis.tensors
    }
    if spec.model.module:
        layout = read_layout(files.model)
        return layout.model_copy(update={"tensors": layout.tensors | signed})
    tensors = dict(_fixed_tensors(files)) | signed
    return ModuleLayout(class_name="", tensors=tensors, aliases={})


def _fixed_tensors(files: RunFiles) -> Iterator[tuple[str, ModuleTensor]]:
    for path in sorted([*files.base.glob("*.safetensors"), *files.model.glob("*.safetensors")]):
        with safe_open(path, "pt") as file:
            for name in file.keys():  # noqa: SIM118 (it is no dict)
                shape = tuple(file.get_slice(name).get_shape())
                if path.parent == files.model:
                    yield name, ModuleTensor(shape=shape, role="fixed")
                elif len(shape) == 1:
                    digest = digest_of(file.get_tensor(name))
                    yield name, ModuleTensor(shape=shape, role="fixed", digest=digest)


def _as_in_adapter_run(name: str) -> str:
    return name.removeprefix(_PEFT_PREFIX).replace(".base_layer.", ".")


def _adapter_problems(model: nn.Module, spec: RunSpec) -> Iterator[str]:
    if not spec.adapter:
        return
    configs = getattr(unwrapped(model), "peft_config", {})
    for config in configs.values():
        alpha = getattr(config, "lora_alpha", None)
        if alpha != spec.adapter.alpha:
            yield f"lora_alpha: the run has {spec.adapter.alpha:g}, the model {alpha}"


def require_own_parameters(model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
    """Raises UserError if the optimizers step only copies, which would undo every merge."""
    own = {id(tensor) for tensor in ModuleState(model).values()}
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    if not any(id(parameter) in own for group in groups for parameter in group["params"]):
        raise UserError(
            "the optimizer steps none of the model's parameters; create it from model.parameters() "
            "after fully_shard, and use torch.autocast instead of separate master weights"
        )
