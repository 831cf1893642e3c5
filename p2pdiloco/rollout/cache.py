"""The KV cache, in which running sequences and reusable prefixes share one memory budget.

Each running sequence has a row of the cache, with a slot for each token's keys and values. A
sequence is admitted only if all rows fit at the greatest reserved length. No sequence is therefore
preempted within its reservation, as long as the device really has that memory.

A later request can reuse the keys and values of a finished sequence from two places. `PrefixTree`
keeps copies in the remaining memory, with LRU eviction. While the rows take more than half of the
memory, a finished sequence is also *parked*: it stays in a spare row, until that row is needed.

Shapes: K key-value heads, D head size, B slots of a stored span, S scalars of a slot.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

import torch
from torch import Tensor
from transformers import PretrainedConfig, PreTrainedModel

from p2pdiloco.models.hardware.accelerators import is_out_of_memory

LENGTH_STEP = 64
"""Row lengths are multiples of this, so that sequences of similar length cause no resizing."""

BLOCK_TOKENS = 16
"""Tokens per block: few enough that little of a shared prompt is computed twice, and enough for
efficient copying."""


class Cache:
    """The rows of the running sequences, and the cached prefixes.

    Row i belongs to the i-th running sequence. `release` moves the last row into the gap, so a
    step attends over one contiguous span of rows.
    """

    def __init__(self, model: PreTrainedModel, num_bytes: int, *, reuse: bool = True) -> None:
        """Creates an empty cache that keeps at most `num_bytes` allocated.

        Resizing the rows briefly needs a second copy of one layer. Without `reuse`, no prefix is
        kept.
        """
        self.rows = Rows(model)
        self.prefixes = PrefixTree()
        self._parked = _ParkedRows(self.rows)
        self.num_slots_max = num_bytes // self.rows.slot_bytes
        self.num_slots_allowed = self.num_slots_max
        """The current limit, which is lowered while memory is short. A sequence that runs alone may
        exceed it."""
        self._lengths_max: list[int] = []
        """The reserved length of each running sequence, by row."""
        self.reuses = reuse

    @property
    def num_slots(self) -> int:
        """Slots allocated now, in rows and prefixes."""
        return self.rows.num_slots + self.prefixes.num_slots

    @property
    def length_max(self) -> int:
        """The longest sequence that fits when it is alone."""
        return self.num_slots_max // LENGTH_STEP * LENGTH_STEP

    def could_admit(self, length_max: int) -> bool:
        """Returns whether a sequence this long fits when it is alone."""
        return length_max <= self.length_max

    def num_rows_of(self, length_max: int) -> int:
        """Returns how many sequences of this length may run at once."""
        num_fitting = self.num_slots_allowed // _rounded(length_max)
        return num_fitting or (1 if self.could_admit(length_max) else 0)

    def admit(self, tokens: Sequence[int], length_max: int, twin: int | None = None) -> int | None:
        """Allocates a row. Returns how many of `tokens` were cached, or None if memory is short.

        The last token never counts as cached, because the model must process it to predict the next
        one. `twin` is a row that already holds all tokens but the last.
        """
        num_rows = len(self._lengths_max) + 1
        length = _rounded(max([*self._lengths_max, length_max]))
        if num_rows > self.num_rows_of(length):
            return None
        blocks = self.prefixes.match(tokens[:-1])
        # This comes first, because making room may drop parked rows.
        num_parked = self._parked.claim(num_rows - 1, tokens[:-1])
        self._make_room(num_rows, length)
        self._lengths_max.append(length_max)
        if twin is not None:
            self.rows.move(twin, num_rows - 1, len(tokens) - 1)
            return len(tokens) - 1
        num_stored = len(blocks) * BLOCK_TOKENS
        if num_stored > num_parked:
            self.rows.load(num_rows - 1, *blocks)
        return max(num_stored, num_parked)

    def extend(self, row: int, length_max: int) -> bool:
        """Lengthens a row's reservation. Returns False if there is not enough memory."""
        num_rows = len(self._lengths_max)
        length = _rounded(max([*self._lengths_max, length_max]))
        if num_rows > self.num_rows_of(length):
            return False
        self._make_room(num_rows, length)
        self._lengths_max[row] = length_max
        return True

    def keep(self, row: int, tokens: Sequence[int]) -> None:
        """Copies the keys and values of `tokens`, which the row holds, into the prefix cache."""
        if not self.reuses:
            return
        tokens = tokens[: max(0, self.num_slots_allowed - self.rows.num_slots)]
        # `match` marks the stored blocks as used, so that they are not evicted and stored again.
        missing = len(tokens) - len(self.prefixes.match(tokens)) * BLOCK_TOKENS
        self.prefixes.evict(self.num_slots + missing - self.num_slots_allowed)
        with self._if_there_is_room():
            self.prefixes.insert(tokens, lambda start, end: self.rows.stored(row, start, end))

    def release(self, row: int, num_held_by_last: int, tokens: Sequence[int] = ()) -> None:
        """Frees a row, and moves the last row into its place.

        `num_held_by_last` is the number of slots that the last row has in use. `tokens` are those
        of the freed row that a later request may reuse.
        """
        last = len(self._lengths_max) - 1
        is_parked = self._park(row, last, num_held_by_last, tokens)
        if row != last and not is_parked:
            self.rows.move(last, row, num_held_by_last)
        self._lengths_max[row] = self._lengths_max[last]
        self._lengths_max.pop()
        is_mostly_idle = len(self._lengths_max) * 4 <= self.rows.num_rows
        if is_mostly_idle and not self._parked.num_rows_needed:
            with self._if_there_is_room():
                self._shrink()

    def forget(self) -> None:
        """Drops the keys and values of all finished sequences, and the rows if none is running."""
        self.prefixes.clear()
        self._parked.clear()
        if not self._lengths_max:
            self.rows.resize(0, 0)

    def clear(self) -> None:
        """Frees all rows and prefixes."""
        self._lengths_max.clear()
        self.forget()

    def _park(self, row: int, last: int, num_held_by_last: int, tokens: Sequence[int]) -> bool:
        """Parks a finished row by exchanging it with the last running one, if memory is tight.

        Returns whether it did.
        """
        is_tight = 2 * self.rows.num_slots > self.num_slots_allowed
        if not (is_tight and tokens and self.reuses):
            return False
        with self._if_there_is_room():
            if row != last:
                self.rows.swap(row, last, max(len(tokens), num_held_by_last))
            self._parked.add(last, tokens)
            return True
        return False

    @contextmanager
    def _if_there_is_room(self) -> Iterator[None]:
        """Abandons the `with` block and drops all prefixes if memory runs out.

        That is safe, since no running sequence needs the prefixes or the block's work.
        """
        try:
            yield
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error):
                raise
            self.prefixes.clear()

    def _make_room(self, num_rows: int, length: int) -> None:
        """Grows the rows if needed. Their number doubles where that fits, to make copies rare."""
        if num_rows > self.rows.num_rows or length > self.rows.length:
            wanted = max(_power_of_two(num_rows), self._parked.num_rows_needed)
            num_allocated = min(wanted, self.num_rows_of(length))
            self._parked.trim(num_allocated, length)
            self.prefixes.evict(
                num_allocated * length + self.prefixes.num_slots - self.num_slots_allowed
            )
            self.rows.resize(num_allocated, length)

    def _shrink(self) -> None:
        """Shrinks the rows to the running sequences, to make room for prefixes."""
        length = _rounded(max(self._lengths_max, default=0))
        self.rows.resize(len(self._lengths_max), length)


class Rows:
    """The keys and values [rows, K, slots, D] of each layer, with a row for each running sequence.

    Slot p of a row holds the token at position p. A row is valid up to its sequence's length and
    has no holes, since the slots of a rejected draft lie beyond that length and are overwritten.
    Unused slots are finite, never NaN. All rows have the length that the longest sequence needs,
    and are resized only when necessary.
    """

    def __init__(self, model: PreTrainedModel) -> None:
        self._shapes = list(map(_head_shape, model.config.get_text_config().per_layer_config))
        """K and D of each layer. In Gemma 4, the global layers differ from the others."""
        self._layer_scalars = [2 * num_heads * head_size for num_heads, head_size in self._shapes]
        self.dtype: torch.dtype = model.dtype
        self.device: torch.device = model.device
        self.num_rows = 0
        self.length = 0
        self.layers = [(self._empty(*shape), self._empty(*shape)) for shape in self._shapes]

    @property
    def slot_bytes(self) -> int:
        """Memory of one token's keys and values in all layers."""
        return sum(self._layer_scalars) * self.dtype.itemsize

    @property
    def num_slots(self) -> int:
        """Slots allocated now."""
        return self.num_rows * self.length

    def resize(self, num_rows: int, length: int) -> None:
        """Resizes the cache, and keeps the slots that exist in both the old and the new shape.

        If memory runs out while shrinking, the rows are still valid.
        """
        kept_rows = min(num_rows, self.num_rows)
        kept_length = min(length, self.length)
        self.num_rows = num_rows
        self.length = length
        for index, (keys, values) in enumerate(self.layers):
            self.layers[index] = (
                _resized(keys, num_rows, length, kept_rows, kept_length),
                _resized(values, num_rows, length, kept_rows, kept_length),
            )

    def move(self, source: int, target: int, length: int) -> None:
        """Copies the first `length` slots of row `source` to row `target`."""
        for pair in self.layers:
            for tensor in pair:
                tensor[target, :, :length] = tensor[source, :, :length]

    def swap(self, one: int, other: int, length: int) -> None:
        """Exchanges the first `length` slots of two rows.

        If memory runs out, nothing has changed.
        """
        size = length * max(num_heads * head_size for num_heads, head_size in self._shapes)
        buffer = torch.empty(size, dtype=self.dtype, device=self.device)
        for pair in self.layers:
            for tensor in pair:
                span_KBD = tensor[one, :, :length]
                saved_KBD = buffer[: span_KBD.numel()].view(span_KBD.shape)
                saved_KBD.copy_(span_KBD)
                tensor[one, :, :length] = tensor[other, :, :length]
                tensor[other, :, :length] = saved_KBD

    def stored(self, row: int, start: int, end: int) -> Tensor:
        """Returns a copy [B, S] of the slots [start, end) of a row."""
        spans_KBD = (tensor[row, :, start:end] for pair in self.layers for tensor in pair)
        return torch.cat([span.transpose(0, 1).flatten(1) for span in spans_KBD], dim=1)

    def load(self, row: int, slots: Tensor, *more: Tensor) -> None:
        """Fills the first slots of a row with spans [B, S], joined a layer at a time."""
        by_layer = [torch.split(span, self._layer_scalars, dim=1) for span in (slots, *more)]
        for index, (keys, values) in enumerate(self.layers):
            stored_B2KD = torch.cat([span[index] for span in by_layer]).view(
                -1, 2, *self._shapes[index]
            )
            keys[row, :, : len(stored_B2KD)] = stored_B2KD[:, 0].transpose(0, 1)
            values[row, :, : len(stored_B2KD)] = stored_B2KD[:, 1].transpose(0, 1)

    def _empty(self, num_heads: int, head_size: int) -> Tensor:
        return torch.zeros(0, num_heads, 0, head_size, dtype=self.dtype, device=self.device)


@dataclass(eq=False, slots=True)
class _Node:
    """One block of tokens in the tree."""

    parent: _Node | None
    block: tuple[int, ...]
    slots: Tensor | None
    """The block's keys and values, as `Rows.stored` gives them; the root has none."""
    children: dict[tuple[int, ...], _Node] = field(default_factory=dict)


class PrefixTree:
    """Stores keys and values by whole blocks of tokens. The caller limits its size with `evict`.

    A path from the root spells a prefix, and each node holds one block. The turns of a trajectory
    thus share their history, and the trajectories of a group share their prompt. Keys and values
    depend on the weights, so a weight swap clears the tree.
    """

    def __init__(self) -> None:
        self._root = _Node(None, (), None)
        self._by_age: OrderedDict[_Node, None] = OrderedDict()
        """The nodes, least recently used first. A child is never younger than its parent, so the
        first is a leaf."""

    @property
    def num_slots(self) -> int:
        """Tokens whose keys and values are stored."""
        return len(self._by_age) * BLOCK_TOKENS

    def match(self, tokens: Sequence[int]) -> list[Tensor]:
        """Returns the blocks of the longest stored prefix, and marks them as recently used."""
        path = self._path(tokens)
        self._touch(path)
        return [node.slots for node in path if node.slots is not None]

    def num_matched(self, tokens: Sequence[int]) -> int:
        """Returns the length of the longest stored prefix, without marking it as used."""
        return len(self._path(tokens)) * BLOCK_TOKENS

    def insert(self, tokens: Sequence[int], stored: Callable[[int, int], Tensor]) -> None:
        """Adds the whole blocks of `tokens`. `stored(start, end)` supplies each missing block."""
        path = self._path(tokens)
        node = path[-1] if path else self._root
        for start in range(len(path) * BLOCK_TOKENS, _whole(tokens), BLOCK_TOKENS):
            end = start + BLOCK_TOKENS
            child = _Node(node, tuple(tokens[start:end]), stored(start, end))
            node.children[child.block] = child
            path.append(child)
            node = child
        self._touch(path)

    def evict(self, num_slots: int) -> None:
        """Frees the least recently used blocks, until `num_slots` are freed or none is left."""
        for _ in range(-(-num_slots // BLOCK_TOKENS)):
            if not self._by_age:
                return
            leaf, _nothing = self._by_age.popitem(last=False)
            assert leaf.parent is not None and not leaf.children
            del leaf.parent.children[leaf.block]

    def clear(self) -> None:
        """Empties the tree, and breaks its reference cycles so that the memory is freed at once."""
        for node in self._by_age:
            node.parent = None
            node.slots = None
            node.children.clear()
        self._root.children.clear()
        self._by_age.clear()

    def _path(self, tokens: Sequence[int]) -> list[_Node]:
        path: list[_Node] = []
        node = self._root
        for start in range(0, _whole(tokens), BLOCK_TOKENS):
            child = node.children.get(tuple(tokens[start : start + BLOCK_TOKENS]))
            if child is None:
                break
            path.append(child)
            node = child
        return path

    def _touch(self, path: Sequence[_Node]) -> None:
        for node in reversed(path):
            self._by_age[node] = None
            self._by_age.move_to_end(node)


class _ParkedRows:
    """The spare rows that still hold a finished sequence. They lie after the running ones.

    The prefix tree holds copies. Once the rows take most of the cache, there is no room for a copy
    of each, and every turn of a trajectory would compute its history again. A finished sequence
    therefore stays parked, until its next turn continues it or another sequence needs the row.
    """

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._tokens: dict[int, Sequence[int]] = {}
        """The tokens that each parked row holds, in the order in which they were parked."""

    @property
    def num_rows_needed(self) -> int:
        """The number of rows up to and including the last parked one."""
        return max(self._tokens, default=-1) + 1

    def add(self, row: int, tokens: Sequence[int]) -> None:
        """Records that a spare row holds the keys and values of `tokens`."""
        self._tokens[row] = tokens

    def claim(self, row: int, tokens: Sequence[int]) -> int:
        """Prepares `row`, the first spare one, for a new sequence. Returns its cached length.

        A parked sequence that `tokens` continue is taken over. Otherwise their longest common
        prefix with one is copied. If no spare row is empty, the oldest parked sequence is lost.
        """
        if not self._tokens:
            return 0
        shared = {each: _num_shared(held, tokens) for each, held in self._tokens.items()}
        source = max(shared, key=shared.__getitem__)
        num_shared = shared[source]
        is_continued = num_shared == len(self._tokens[source])
        # The reused prefix is first placed in `target`, whose own sequence is given up.
        target = source if is_continued else self._least_needed(row)
        if target != source:
            self._rows.move(source, target, num_shared)
        self._tokens.pop(target, None)
        if target != row:
            # The prefix moves on to `row`, and a sequence that was parked there moves to `target`.
            self._rows.swap(target, row, max(num_shared, len(self._tokens.get(row, ()))))
            self._tokens = {
                target if each == row else each: held for each, held in self._tokens.items()
            }
        return num_shared

    def trim(self, num_rows: int, length: int) -> None:
        """Forgets the sequences that rows of this number and length cannot hold."""
        self._tokens = {
            row: held
            for row, held in self._tokens.items()
            if row < num_rows and len(held) <= length
        }

    def clear(self) -> None:
        self._tokens.clear()

    def _least_needed(self, first_spare: int) -> int:
        """Returns an empty spare row, or else the one that has been parked longest."""
        for row in range(first_spare, self._rows.num_rows):
            if row not in self._tokens:
                return row
        return next(iter(self._tokens))


def _rounded(length: int) -> int:
    return -(-length // LENGTH_STEP) * LENGTH_STEP


def _power_of_two(number: int) -> int:
    return 1 << (number - 1).bit_length()


def _head_shape(layer: PretrainedConfig) -> tuple[int, int]:
    heads = layer.num_attention_heads
    num_heads = getattr(layer, "num_key_value_heads", None) or heads
    return num_heads, getattr(layer, "head_dim", None) or layer.hidden_size // heads


def _resized(old: Tensor, num_rows: int, length: int, kept_rows: int, kept_length: int) -> Tensor:
    new = old.new_zeros(num_rows, old.shape[1], length, old.shape[3])
    new[:kept_rows, :, :kept_length] = old[:kept_rows, :, :kept_length]
    return new


def _whole(tokens: Sequence[int]) -> int:
    """Returns the number of tokens that fill whole blocks."""
    return len(tokens) - len(tokens) % BLOCK_TOKENS


def _num_shared(some: Sequence[int], others: Sequence[int]) -> int:
    """Returns the length of the common prefix."""
    for index, (one, other) in enumerate(zip(some, others, strict=False)):
        if one != other:
            return index
    return min(len(some), len(others))
