"""Assigns tensors to fragments by balanced tensor fragmentation.

Decoupled DiLoCo (arXiv 2604.21428), section "balanced tensor fragmentation": the unit is a whole
tensor; tensors are sorted by size, descending, and each goes into the currently smallest bin, which
keeps the largest bin within 4/3 of the optimum (the classic bound of
longest-processing-time-first). Ours differs in one point: the embedding tensors form fragment 0,
because the paper merges the embedding component by plain mean and the rest by RDA (see `rda`).
Buffers, such as the statistics of batch normalization, form the last fragment: they have no
gradient, so they are averaged exactly, without compression or outer optimizer.

Every node computes the plan itself from names and shapes, so it depends on nothing else: ties go by
name, and inside a fragment tensors stand in order of their names. A fragment's value is one flat
float32 vector of its tensors in that order.
"""

import heapq
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec


@dataclass(frozen=True, slots=True)
class TensorSlot:
    """One tensor and its place in the fragment's flat vector."""

    name: str
    shape: tuple[int, ...]
    offset: int
    """The index of its first element in the fragment vector."""
    is_embedding: bool
    """Whether the tensor has one row per token or position."""
    is_buffer: bool = False

    @property
    def size(self) -> int:
        """Number of elements; 1 for a scalar."""
        return math.prod(self.shape)

    @property
    def span(self) -> slice:
        """The elements of this tensor in the fragment vector."""
        return slice(self.offset, self.offset + self.size)


@dataclass(frozen=True, slots=True)
class Fragment:
    """A set of whole tensors that are merged together."""

    index: int
    slots: tuple[TensorSlot, ...]

    @property
    def size(self) -> int:
        """Number of elements of the flat vector."""
        return sum(slot.size for slot in self.slots)

    @property
    def holds_buffers(self) -> bool:
        return self.slots[0].is_buffer


def plan_fragments(
    shapes: Mapping[str, tuple[int, ...]],
    num_fragments: int,
    embeddings: Collection[str],
    buffers: Collection[str] = (),
) -> tuple[Fragment, ...]:
    """Cuts a model into `num_fragments` fragments; the same on every node.

    With one fragment everything is in it. With more, fragment 0 holds the `embeddings` and the
    others share the rest; a model without embeddings shares all its tensors over all fragments. The
    `buffers` have the last fragment to themselves. Raises UserError if one would stay empty.
    """
    if buffers:
        return _plan_with_buffers(shapes, num_fragments, embeddings, buffers)
    assert set(embeddings) <= set(shapes), f"not tensors: {set(embeddings) - set(shapes)}"
    rest = [name for name in shapes if name not in embeddings]
    own_fragment = [sorted(embeddings)] if embeddings and num_fragments > 1 else []
    shared = rest if own_fragment else list(shapes)
    largest = len(own_fragment) + len(shared)
    if not 1 <= num_fragments <= largest:
        raise UserError(
            f"This model cannot be cut into {num_fragments} fragments: "
            "a fragment holds at least one whole tensor. "
            f"Set sync.num_fragments to a number from 1 to {largest}."
        )
    bins = own_fragment + _balance(shapes, shared, num_fragments - len(own_fragment))
    slots = {name: TensorSlot(name, tuple(shapes[name]), 0, name in embeddings) for name in shapes}
    return tuple(
        lay_out(i, [slots[name] for name in sorted(names)]) for i, names in enumerate(bins)
    )


def fragments_of(spec: RunSpec) -> tuple[Fragment, ...]:
    """Returns a run's fragments, from the tensor layout in its genesis.

    Raises UserError in the same cases as `plan_fragments`.
    """
    assert spec.genesis, "a draft has no layout yet"
    tensors = spec.genesis.tensors
    shapes = {tensor.name: tensor.shape for tensor in tensors}
    embeddings = [tensor.name for tensor in tensors if tensor.is_embedding]
    buffers = {tensor.name for tensor in tensors if tensor.is_buffer}
    return plan_fragments(shapes, spec.sync.num_fragments, embeddings, buffers)


def lay_out(index: int, slots: Iterable[TensorSlot]) -> Fragment:
    """Returns a fragment that holds these tensors back to back."""
    placed: list[TensorSlot] = []
    for slot in slots:
        placed.append(replace(slot, offset=placed[-1].span.stop if placed else 0))
    return Fragment(index, tuple(placed))


def _plan_with_buffers(
    shapes: Mapping[str, tuple[int, ...]],
    num_fragments: int,
    embeddings: Collection[str],
    buffers: Collection[str],
) -> tuple[Fragment, ...]:
    trained = {name: shape for name, shape in shapes.items() if name not in buffers}
    largest = 1 + bool(embeddings) + len(trained) - len(embeddings)
    if not 2 <= num_fragments <= largest:
        raise UserError(
            f"This model cannot be cut into {num_fragments} fragments: its buffers, such as "
            f"{min(buffers)}, take one for themselves. "
            f"Set sync.num_fragments to a number from 2 to {largest}."
        )
    slots = [TensorSlot(name, tuple(shapes[name]), 0, False, True) for name in sorted(buffers)]
    last = num_fragments - 1
    return (*plan_fragments(trained, last, embeddings), lay_out(last, slots))


def _balance(
    shapes: Mapping[str, tuple[int, ...]], names: Iterable[str], num_bins: int
) -> list[list[str]]:
    """Puts each tensor, largest first, into the smallest bin. Ties go by name, then bin number."""
    bins: list[list[str]] = [[] for _ in range(num_bins)]
    loads = [(0, number) for number in range(num_bins)]
    for name in sorted(names, key=lambda name: (-math.prod(shapes[name]), name)):
        load, number = heapq.heappop(loads)
        bins[number].append(name)
        heapq.heappush(loads, (load + math.prod(shapes[name]), number))
    return bins
