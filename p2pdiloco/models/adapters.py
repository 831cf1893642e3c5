"""Adds a LoRA adapter to a model with `peft`. Only the adapter is trained, merged and sent.

LoRA leaves a layer's weight frozen, and adds the product of two small matrices, A and B, to it. The
layers that `adapter.targets` names get such a pair, or by default the linear layers and the
experts, whose matrices are stacked in one tensor for each layer. A language model's *ends* are its
embedding and its output head, which get a pair only if the targets name them.

The swarm's merges average the A and B matrices separately. When all members start from the same
values, the error of that is the covariance of their changes, which is of second order if there are
few steps between merges. With A frozen, there is no error.
"""

import re
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
from transformers import PreTrainedModel
from transformers.pytorch_utils import Conv1D

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.models.checkpoint import untie
from p2pdiloco.models.experts import stack_names
from p2pdiloco.models.frozen_base.frozen_experts import adapt_by_tokens
from p2pdiloco.models.towers import dropped_towers
from p2pdiloco.patching import patch, patched
from p2pdiloco.spec import AdapterSpec

if TYPE_CHECKING:
    from peft import PeftModel

Shapes = Mapping[str, tuple[int, ...]]
"""The shapes of tensors, by name."""

_RANDOM_HALVES = (".lora_A.", ".lora_embedding_B.")
"""Marks the matrices that peft initializes at random. That is A, except on an embedding, where A
starts at zero and B is drawn."""

_READ_BY_MAMBA = ("out_proj", "dt_proj")
"""The layers whose weights Mamba's code reads without calling them, which would skip an adapter."""


@dataclass(frozen=True, slots=True)
class _Targets:
    """What peft adapts: the `modules` except the `excluded` ones, and these `stacks` of experts."""

    modules: list[str] | str
    """The names of layers, or the ends of such names, or peft's shorthand "all-linear"."""
    excluded: Sequence[str] = ()
    stacks: Collection[str] = ()


def add_adapter(
    model: PreTrainedModel,
    spec: AdapterSpec,
    seed: int,
    head: Sequence[str] = (),
    trained: Shapes | None = None,
) -> PeftModel:
    """Adds an adapter of float32 matrices to `model` in place. Returns peft's wrapper of the model.

    The wrapper saves or merges the adapter. `head` names the top-level modules of a classifier,
    which are trained in full. `trained` has the shapes of the tensors that a signed run trains. It
    decides on the default targets and on the ranks of experts, since a node's version of peft may
    choose otherwise than the owner's.
    """
    from peft import LoraConfig, get_peft_model  # Imported late, as it takes a second.

    if spec.targets:
        targets = _named_targets(model, spec, head)
    elif head:
        targets = _Targets(_layers_below(model, head))
    else:
        targets = _default_targets(model, spec, trained or ())
    adapts_experts = bool(targets.stacks)
    if adapts_experts:
        targets = _spelt_out(model, targets)
    ranks = _parameter_ranks(model, targets.stacks, trained) if adapts_experts and trained else {}
    other_ranks = {re.escape(name): rank for name, rank in ranks.items() if rank != spec.rank}
    alpha = int(spec.alpha) if spec.alpha.is_integer() else spec.alpha
    if not head and adapts_an_end(model, spec):
        untie(model)  # merging an adapter into one of two tied tensors would change both
    config = LoraConfig(
        task_type=None if head else "CAUSAL_LM",
        r=spec.rank,
        lora_alpha=alpha,
        rank_pattern=other_ranks,
        alpha_pattern={name: alpha * rank / spec.rank for name, rank in other_ranks.items()},
        lora_dropout=spec.dropout,
        target_modules=targets.modules,
        exclude_modules=_pattern(targets.excluded),
        target_parameters=sorted(ranks or targets.stacks) or None,
        modules_to_save=list(head) or None,
        fan_in_fan_out=any(isinstance(module, Conv1D) for module in model.modules()),
    )
    # The random matrices follow from `seed` alone, and the caller's random state is kept.
    with torch.random.fork_rng(devices=[]), _without_needless_import():
        torch.manual_seed(seed)
        try:
            adapted = get_peft_model(model, config)
        except ValueError as error:
            raise UserError(
                f"the adapter does not fit the model: {one_line(error)}; name the layers in "
                "adapter.targets"
            ) from error
    # The saved config must select the same layers in the whole checkpoint. peft shortens the names,
    # and on loading, a short name could also match a layer of a tower, or experts.
    saved = adapted.active_peft_config
    saved.exclude_modules = _pattern([*targets.excluded, *dropped_towers(model)])
    lists_default_layers = not (head or spec.targets or isinstance(targets.modules, str))
    if adapts_experts or lists_default_layers:
        saved.target_modules = set(targets.modules)
    for matrix in a_matrices(model).values():
        matrix.requires_grad_(not spec.freeze_a)
    _leave_casts_to_autocast(model)
    adapt_by_tokens(model)
    return adapted


@contextmanager
def _without_needless_import() -> Iterator[None]:
    """Keeps peft from importing bitsandbytes to look for its layers, which takes seconds.

    No model can have such layers unless bitsandbytes is already imported.
    """
    from peft.tuners.lora import model as lora

    with ExitStack() as stack:
        if "bitsandbytes" not in sys.modules:
            for name in ("is_bnb_available", "is_bnb_4bit_available"):
                stack.enter_context(patched(lora, name, lambda: False))
        yield


def without_adapter(model: PreTrainedModel) -> AbstractContextManager[None]:
    """Puts the base's own layers back within the `with` block."""
    # Wrappers may be nested. Replacing the outermost one removes those below its `base_layer` too.
    base_layers = {
        name: module.get_base_layer()
        for name, module in model.named_modules()
        if "base_layer" not in name and hasattr(module, "get_base_layer")
    }
    return with_modules(model, base_layers)


@contextmanager
def with_modules(model: PreTrainedModel, modules: Mapping[str, torch.nn.Module]) -> Iterator[None]:
    """Replaces the named modules within the `with` block."""
    own = {name: model.get_submodule(name) for name in modules}
    for name, module in modules.items():
        model.set_submodule(name, module)
    try:
        yield
    finally:
        for name, module in own.items():
            model.set_submodule(name, module)


def a_matrices(model: PreTrainedModel) -> dict[str, torch.Tensor]:
    """Returns the adapter's randomly initialized matrices, by name."""
    return {
        name: parameter
        for name, parameter in model.named_parameters()
        if any(marker in name for marker in _RANDOM_HALVES)
    }


def adapts_an_end(model: PreTrainedModel, spec: AdapterSpec) -> bool:
    """Returns whether the targets name the embedding or the head of a language model."""
    return any(_is_targeted(name, spec.targets) for name in ends_of(model))


def linear_layers(model: PreTrainedModel) -> dict[str, torch.nn.Module]:
    """Returns the linear layers of the model without its head, by name."""
    head = model.get_output_embeddings()
    in_head = set(head.modules()) if head is not None else set()
    return {
        name: module
        for name, module in model.named_modules()
        if isinstance(module, torch.nn.Linear | Conv1D) and module not in in_head
    }


def _leave_casts_to_autocast(model: PreTrainedModel) -> None:
    """Turns off peft's cast of each adapted layer's input, which saves two copies of that input.

    peft would cast the input to the adapter's float32. Autocast would then cast it back, and keep
    the result for the backward pass.
    """
    from peft.tuners.lora import Linear

    for layer in model.modules():
        if isinstance(layer, Linear) and layer.get_base_layer().weight.dtype != torch.float32:
            patch(layer, "cast_input_dtype_enabled", False)
            for matrix in layer.lora_A.values():
                matrix.register_forward_pre_hook(_cast_input)


def _cast_input(matrix: torch.nn.Linear, inputs: tuple[torch.Tensor]) -> torch.Tensor:
    """Casts the input of an A matrix to that matrix's type, unless autocast is on."""
    (values,) = inputs
    is_cast_later = torch.is_autocast_enabled(values.device.type)
    return values if is_cast_later else values.to(matrix.weight.dtype)


def _default_targets(
    model: PreTrainedModel, spec: AdapterSpec, trained: Collection[str]
) -> _Targets:
    """Returns the default targets: all linear layers that can take an adapter, and the experts.

    The experts are left out if the adapter has dropout. A signed run keeps its `trained` layers.
    """
    layers = list(linear_layers(model))
    stacks = stack_names(model)
    if trained:
        adapted = {name.partition(".lora_")[0] for name in trained}
        chosen = [name for name in layers if name in adapted]
        has_experts = any(_holder(name) in adapted for name in stacks)
    else:
        chosen = [name for name in layers if _takes_adapter(model, name)]
        has_experts = not spec.dropout
    if stacks and not has_experts:
        return _Targets(chosen)  # for some architectures, "all-linear" includes the experts
    return _Targets("all-linear", sorted(set(layers) - set(chosen)), stacks)


def _named_targets(model: PreTrainedModel, spec: AdapterSpec, head: Sequence[str]) -> _Targets:
    """Resolves the spec's targets, and raises UserError for one that matches nothing.

    peft would ignore a misspelt target as long as another one matches.
    """
    stacks = stack_names(model)
    layers = _layers_below(model, head)
    if not head:
        layers += ends_of(model)
    names = layers + [_holder(name) for name in stacks]
    for target in spec.targets:
        if not _names_any(target, names):
            adaptable = (
                name for name in names if name not in layers or _takes_adapter(model, name)
            )
            choices = sorted({name.rpartition(".")[2] for name in adaptable})
            raise UserError(
                f"adapter.targets: {target!r} cannot be adapted in this model; choose from "
                f"{', '.join(choices)}"
            )
    chosen = [name for name in stacks if _is_targeted(_holder(name), spec.targets)]
    if chosen and spec.dropout:
        raise UserError("an adapter on experts cannot have dropout; remove adapter.dropout")
    modules = [target for target in spec.targets if _names_any(target, layers)]
    return _Targets(modules, stacks=chosen)


def _spelt_out(model: PreTrainedModel, targets: _Targets) -> _Targets:
    """Returns the targets with each layer named in full.

    peft reads any other form as if it were written for transformers 4. It then doubles the rank of
    fused experts, and counts their router as a linear layer.
    """
    layers = [name for name in linear_layers(model) if name not in targets.excluded]
    if not isinstance(targets.modules, str):
        candidates = layers + ends_of(model)
        layers = [name for name in candidates if _is_targeted(name, targets.modules)]
    return _Targets(layers, stacks=targets.stacks)


def _parameter_ranks(
    model: PreTrainedModel, stacks: Collection[str], trained: Shapes
) -> dict[str, int]:
    """Returns the rank of each tensor that a layout adapts outside the linear layers and the ends.

    Those are the `stacks` of experts, and the weights of any routers.
    """
    layers = {*linear_layers(model), *ends_of(model)}
    ranks = {}
    for holder, module in model.named_modules():
        if holder in layers:
            continue
        own = [f"{holder}.{name}" for name, _ in module.named_parameters(recurse=False)]
        adapted = [name for name in own if name in stacks or name == f"{holder}.weight"]
        # peft wraps a module once for each of its tensors, so the last one's wrapper is outermost.
        for depth, name in enumerate(reversed(adapted)):
            shape = trained.get(f"{holder}{'.base_layer' * depth}.lora_B.default.weight")
            if shape:
                num_experts = len(model.get_parameter(name)) if name in stacks else 1
                ranks[name] = shape[1] // num_experts
    return ranks


@torch.no_grad()
def _takes_adapter(model: PreTrainedModel, name: str) -> bool:
    """Returns whether a layer can take an adapter. Some subclasses of Linear, such as routers,
    compute more than a product."""
    parent, _, leaf = name.rpartition(".")
    # The indexer of sparse attention only chooses tokens, so no gradient reaches it.
    if type(model.get_submodule(parent)).__name__.endswith("Indexer"):
        return False
    # The parameters `A_log` and `D` identify the mixer of a Mamba layer.
    is_in_mamba = all(hasattr(model.get_submodule(parent), each) for each in ("A_log", "D"))
    if is_in_mamba and leaf in _READ_BY_MAMBA:
        return False
    layer = model.get_submodule(name)
    if not (isinstance(layer, torch.nn.Linear) and "transformers" in type(layer).__module__):
        return True
    try:
        # The layer is one of transformers' own subclasses, so a test call shows whether it acts as
        # a Linear.
        output = layer(layer.weight.new_zeros(1, layer.in_features))
    except RuntimeError, TypeError, ValueError:
        return False
    return isinstance(output, torch.Tensor) and output.shape == (1, layer.out_features)


def _layers_below(model: PreTrainedModel, head: Sequence[str]) -> list[str]:
    """Returns the names of the linear layers outside the top-level modules `head`."""
    return [name for name in linear_layers(model) if name.partition(".")[0] not in head]


def ends_of(model: PreTrainedModel) -> list[str]:
    """Returns the names of the embedding and the head."""
    ends = (model.get_input_embeddings(), model.get_output_embeddings())
    return [name for name, module in model.named_modules() if module in ends]


def _holder(tensor: str) -> str:
    """Returns the name of the module that holds the named tensor."""
    return tensor.rpartition(".")[0]


def _is_named(name: str, target: str) -> bool:
    """Returns whether `target` is the module's dotted name, or whole parts at its end."""
    return f".{name}".endswith(f".{target}")


def _is_targeted(name: str, targets: Sequence[str]) -> bool:
    return any(_is_named(name, target) for target in targets)


def _names_any(target: str, names: Sequence[str]) -> bool:
    return any(_is_named(name, target) for name in names)


def _pattern(modules: Sequence[str]) -> str | None:
    """Returns a regular expression for these modules and their submodules, or None if there are
    none."""
    if not modules:
        return None
    alternatives = "|".join(map(re.escape, modules))
    return rf"({alternatives})(\..*)?"
