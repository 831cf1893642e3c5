"""Faster ways to run a language model's passes, and the probes that show them to be exact.

There are two shortcuts. `Kernels` replaces attention on a CPU, and the LoRA layers, norms and
rotary embeddings of a model with an adapter, by faster forms. A prefix tree computes the common
beginning of several examples once, which `objection_to_trees` allows or forbids. On a GPU,
`objection_to_branches` decides whether such a tree can do without a mask.

Each shortcut is first probed, by comparing the logits and gradients of a short pass with those of
transformers' own pass. A model that fails the probe takes the plain path, and the reason is logged.
All ranks of a sharded model must run a probe together.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from itertools import chain
from types import ModuleType
from weakref import WeakKeyDictionary, WeakSet

import numpy as np
import torch
from torch import Tensor
from transformers import PreTrainedModel
from transformers.modeling_layers import GradientCheckpointingLayer

from p2pdiloco.data.records import Example
from p2pdiloco.errors import one_line
from p2pdiloco.learn import branch_attention, cpu_attention
from p2pdiloco.learn.fused_layers import (
    ROTATION_FUNCTION,
    Forward,
    LoraGroup,
    Rotation,
    find_groups,
    norm_forwards,
    rotations,
)
from p2pdiloco.learn.packing import SEES_OTHERS, Row, collate, forward, nudged_inputs
from p2pdiloco.learn.pass_context import eval_mode
from p2pdiloco.learn.prefix_tree import Tree
from p2pdiloco.models.fragment_tensors import is_sharded
from p2pdiloco.models.hardware.accelerators import is_out_of_memory, traits_of
from p2pdiloco.models.probes import is_recurrent, num_embeddings
from p2pdiloco.patching import patched

_PREFIX_TOKENS = 3
_BRANCH_TOKENS = 3
"""The probe's two examples share `_PREFIX_TOKENS` inputs, and each has this many of its own."""
_COMPARED_MATRICES = 16
"""How many of an adapter's first matrices a probe compares. Their gradients depend on all later
layers."""
_SINGLE_ROUNDING = 1e-3
"""The largest relative distance that rounding in float32 causes between two gradients."""
_HALF_ROUNDING = 0.25
"""The largest relative distance that rounding in 16 bits causes between two gradients."""
_LAYER_HALF_ROUNDING = 0.05
"""The same for a single layer, in which rounding does not accumulate."""
_LAYER_TOKENS = 16
"""The inputs with which a single layer is probed. A device may have other kernels for fewer."""
_GRADIENTS_DIFFER = "a test pass gave different gradients"
_PROBE_ERRORS = (
    MemoryError,
    RuntimeError,
    TypeError,
    ValueError,
    IndexError,
    AttributeError,
    AssertionError,
)
"""The errors of a probe that only rule its shortcut out, instead of ending the training."""

_TREE_OBJECTIONS: WeakKeyDictionary[torch.nn.Module, str | None] = WeakKeyDictionary()
_COMPILED: WeakSet[torch.nn.Module] = WeakSet()


@dataclass(frozen=True, slots=True)
class Shortcuts:
    """The shortcuts that a loop may take, each only if its probe has no objection."""

    kernels: bool = True
    trees: bool = True
    packing: bool = True
    branch_attention: bool = True


def leave_to_compiler(model: torch.nn.Module) -> None:
    """Keeps `Kernels` away from a model whose layers are compiled, and so fused already."""
    _COMPILED.add(model)


def is_compiled(model: torch.nn.Module) -> bool:
    """Returns whether `leave_to_compiler` was called, which a learner does after its probes."""
    return model in _COMPILED


class Kernels:
    """Faster forms of attention and of an adapted model's layers.

    They replace the model's own only within `applied`, so exports, copies and samples never use
    them.
    """

    def __init__(self, model: PreTrainedModel) -> None:
        """Probes the model. The caller must use the same autocast as in the model's passes."""
        self._model = model
        self._attention = cpu_attention.CpuAttention()
        self._groups: list[LoraGroup] = []
        self._forwards: dict[torch.nn.Module, Forward] = {}
        self._rotations: dict[ModuleType, Rotation] = {}
        self.objection: str | None = None
        """The reason why the model's own layers are used instead, if they are."""
        is_adapted = bool(_adapter_matrices(model))
        if is_adapted or cpu_attention.is_supported(model):
            try:
                self.objection = self._probe(is_adapted)
            except _PROBE_ERRORS as error:
                self.objection = _failure(error)

    @property
    def skips_masked_pairs(self) -> bool:
        """Whether attention computes only the pairs that a mask lets through."""
        return self._are_used and cpu_attention.is_supported(self._model)

    @property
    def _are_used(self) -> bool:
        return self.objection is None and not is_compiled(self._model)

    def tune(self, dtype: torch.dtype, clock: Callable[[], float]) -> None:
        """Measures which form of attention is the fastest for products in `dtype`."""
        if self.skips_masked_pairs and dtype != torch.float32:
            self._attention.tune(dtype, clock)

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Makes the model use the kernels within the `with` block.

        The block must include the backward pass, in which checkpointed layers run again.
        """
        with ExitStack() as undo:
            if self._are_used:
                undo.enter_context(self._attention.applied())
                for source, rotation in self._rotations.items():
                    undo.enter_context(patched(source, ROTATION_FUNCTION, rotation))
                undo.enter_context(_with_forwards(self._forwards))
                for group in self._groups:
                    undo.callback(group.forget)
            yield

    def _probe(self, is_adapted: bool) -> str | None:
        """Finds the replacements for the model's layers.

        Returns an objection if they change the model's results.
        """
        model = self._model
        _, example = _branches(model)
        matrices = _adapter_matrices(model)[:_COMPARED_MATRICES]
        plain: list[_ProbePass] = []

        def run_plain_pass() -> None:
            plain.append(_ProbePass.of(model, [example], matrices))

        # `find_groups` watches one plain pass, which also serves as the reference below.
        groups = find_groups(model, run_plain_pass)
        if is_adapted:
            self._groups = groups
            self._rotations = rotations(model)
            self._forwards = norm_forwards(model)
            for group in groups:
                self._forwards |= group.forwards()
        with self.applied():
            fused = _ProbePass.of(model, [example], matrices)
        is_exact = fused.equals(plain[0], model) and all(
            _is_exact_with_random_b(group, model) for group in _one_of_each_shape(self._groups)
        )
        return None if is_exact else _GRADIENTS_DIFFER


def _one_of_each_shape(groups: Sequence[LoraGroup]) -> list[LoraGroup]:
    by_shapes = {}
    for group in groups:
        shapes = tuple(each.weight.shape for each in chain(*group.factors()))
        by_shapes[shapes] = group
    return list(by_shapes.values())


@torch.enable_grad()
def _is_exact_with_random_b(group: LoraGroup, model: PreTrainedModel) -> bool:
    """Returns whether a group of fused layers gives peft's outputs, and each of its gradients.

    A pass of the model cannot show that: a new adapter's B is zero, and so is the gradient of A.
    """
    generator = torch.Generator().manual_seed(0)
    all_a, all_b = group.factors()

    def random(*shape: int) -> Tensor:
        return torch.randn(shape, generator=generator).to(model.device)

    inputs = random(1, _LAYER_TOKENS, all_a[0].in_features).to(group.input_type).requires_grad_()
    grad_outputs = random(1, _LAYER_TOKENS, sum(b.out_features for b in all_b))

    def run(forwards: Iterable[Forward]) -> _ProbePass:
        outputs = torch.cat([each(inputs) for each in forwards], -1).float()
        trained = [each.weight for each in (*all_a, *all_b) if each.weight.requires_grad]
        with torch.autocast(model.device.type, enabled=False):
            gradients = torch.autograd.grad(outputs, [inputs, *trained], grad_outputs)
        return _ProbePass(outputs.detach(), [each.float() for each in gradients])

    with ExitStack() as undo:
        undo.callback(group.forget)
        for b in all_b:
            # At this size, the adapter adds about as much to the output as the base does.
            values = random(*b.weight.shape) / math.sqrt(b.in_features)
            undo.enter_context(patched(b, "weight", torch.nn.Parameter(values.to(b.weight.dtype))))
        replacements = group.forwards()
        expected = run(layer.forward for layer in replacements)
        return run(replacements.values()).equals(expected, model, _LAYER_HALF_ROUNDING)


@contextmanager
def _with_forwards(forwards: Mapping[torch.nn.Module, Forward]) -> Iterator[None]:
    """Replaces the layers' `forward` within the `with` block.

    A user's own model may have kernels from the hub. Those are set and removed in the same
    attribute at any time, and take precedence.
    """
    for layer, replacement in forwards.items():
        vars(layer).setdefault("forward", replacement)
    try:
        yield
    finally:
        for layer, replacement in forwards.items():
            if vars(layer).get("forward") is replacement:
                del layer.forward


def objection_to_trees(model: PreTrainedModel) -> str | None:
    """Returns why the model cannot take prefix trees, if it cannot. The first call probes it."""
    if model not in _TREE_OBJECTIONS:
        try:
            _TREE_OBJECTIONS[model] = _probe_trees(model)
        except _PROBE_ERRORS as error:
            if is_out_of_memory(error):  # the next call may have room
                return _failure(error)
            _TREE_OBJECTIONS[model] = _failure(error)
    return _TREE_OBJECTIONS[model]


def objection_to_branches(model: PreTrainedModel) -> str | None:
    """Probes a model that takes trees, and returns why it needs their masks, if it does.

    The caller must use the same autocast as in the model's passes, since that selects the kernel.
    """
    try:
        with branch_attention.applied(model, call_pairs=0):
            return _probe_trees(model)
    except _PROBE_ERRORS as error:
        return _failure(error)


def _probe_trees(model: PreTrainedModel) -> str | None:
    """Returns an objection unless a branch of a tree gets the same results as it does alone.

    In particular, its gradient with respect to the other branch must be zero, in any precision.
    """
    if is_recurrent(model):  # It is not probed, as it pads even a few tokens to a large chunk.
        return SEES_OTHERS
    other, example = _branches(model)
    plain = _ProbePass.of(model, [example], ())
    tree = Tree([other, example])
    with cpu_attention.CpuAttention().applied():
        merged = _ProbePass.of(model, tree, ())
        if _ignores_positions(model, tree, merged.logits):
            return "this architecture numbers the positions in its own way"
    (grad_nodes,) = merged.gradients
    # The tree's tokens are the prefix, the other branch and the example's own, in this order.
    # Padding may follow them.
    sizes = [_PREFIX_TOKENS, _BRANCH_TOKENS, _BRANCH_TOKENS]
    grad_prefix, grad_other, grad_own = grad_nodes[: sum(sizes)].split_with_sizes(sizes)
    if grad_other.count_nonzero():
        return SEES_OTHERS
    grad_path = torch.cat([grad_prefix, grad_own])
    expected = _ProbePass(plain.logits, [plain.gradients[0][: len(grad_path)]])
    is_exact = _ProbePass(merged.logits, [grad_path]).equals(expected, model)
    return None if is_exact else _GRADIENTS_DIFFER


@torch.no_grad()
def _ignores_positions(model: PreTrainedModel, tree: Tree, logits_nv: Tensor) -> bool:
    """Returns whether the model gives the same logits when the positions are changed.

    This needs its own test, because the tolerance in 16 bits might hide ignored positions.
    """
    batch = collate(model, [tree])
    assert batch.positions_bs is not None and batch.wanted_n is not None
    spread = replace(batch, positions_bs=batch.positions_bs * 2)
    with eval_mode(model), torch.compiler.set_stance("force_eager"):
        logits_bsv, _ = forward(model, spread)
    return torch.equal(logits_bsv[0].index_select(0, batch.wanted_n).float(), logits_nv)


def _keep_checkpointing(model: PreTrainedModel) -> None:
    """Keeps gradient checkpointing on within `eval_mode`, without turning dropout back on.

    transformers checkpoints a layer only if its `training` is set, so this sets that flag alone.
    A recurrent layer pads a probe's few tokens to a whole chunk, which may not fit otherwise.
    """
    for layer in model.modules():
        if isinstance(layer, GradientCheckpointingLayer):
            layer.training = layer.gradient_checkpointing


def _failure(error: Exception) -> str:
    return f"a test pass failed ({one_line(error)})"


def _adapter_matrices(model: PreTrainedModel) -> list[Tensor]:
    """Returns an adapter's trained matrices.

    Sharded matrices are left out, because FSDP2 gathers them in its own hooks.
    """
    adapter = [each for name, each in model.named_parameters() if ".lora_" in name]
    return [each for each in adapter if each.requires_grad and not is_sharded(each)]


def _branches(model: PreTrainedModel) -> tuple[Example, Example]:
    """Returns two examples with a common prefix.

    The second comes last in their tree, and only its own tokens predict targets.
    """
    size = num_embeddings(model)
    length = _PREFIX_TOKENS + _BRANCH_TOKENS + 1
    tokens = np.linspace(size // 8, size // 2, length).astype(np.int64)
    changed = np.concatenate([tokens[:_PREFIX_TOKENS], tokens[_PREFIX_TOKENS:] + 1])
    # A tree orders its examples by their bytes too (`prefix_tree.by_prefix`).
    first, second = sorted([tokens, changed], key=np.ndarray.tobytes)
    is_target = np.arange(length) > _PREFIX_TOKENS
    return Example(first, np.zeros_like(is_target)), Example(second, is_target)


@dataclass(frozen=True, slots=True)
class _ProbePass:
    logits: Tensor
    """The logits at the positions that predict a target."""
    gradients: list[Tensor]
    """The loss's gradients with respect to the inputs' embeddings, and then to the given matrices.
    """

    @staticmethod
    def of(model: PreTrainedModel, row: Row, matrices: Sequence[Tensor]) -> _ProbePass:
        """Runs the model forward and backward on one row, without changing any `grad`."""
        batch = collate(model, [row])
        assert batch.wanted_n is not None
        with (
            eval_mode(model),
            torch.enable_grad(),
            torch.compiler.set_stance("force_eager"),
            nudged_inputs(model) as nudges,
        ):
            if is_recurrent(model):
                _keep_checkpointing(model)
            logits_nv = forward(model, batch)[0][0].index_select(0, batch.wanted_n).float()
            loss = torch.nn.functional.cross_entropy(logits_nv, batch.targets_n)
            with torch.autocast(model.device.type, enabled=False):
                grad_inputs, *grad_matrices = torch.autograd.grad(
                    loss, [nudges[0], *matrices], materialize_grads=True
                )
        joined = [torch.cat([each.flatten() for each in grad_matrices])] if matrices else []
        return _ProbePass(logits_nv.detach(), [grad_inputs[0].float(), *joined])

    def equals(
        self, expected: _ProbePass, model: PreTrainedModel, half_rounding: float = _HALF_ROUNDING
    ) -> bool:
        """Returns whether the two passes agree within the rounding of the model's precision."""
        # `model.dtype` would be an adapter's float32 once the embedding has moved to the host.
        is_float32 = (
            model.get_input_embeddings().weight.dtype == torch.float32
            and not traits_of(model.device).has_tf32
            and not torch.is_autocast_enabled(model.device.type)
        )
        rounding = _SINGLE_ROUNDING if is_float32 else half_rounding
        pairs = zip(
            (self.logits, *self.gradients), (expected.logits, *expected.gradients), strict=True
        )
        return all(torch.dist(one, other) <= rounding * other.norm() for one, other in pairs)
