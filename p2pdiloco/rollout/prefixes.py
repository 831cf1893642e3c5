"""The prefix cache: a tree that stores keys and values by blocks of tokens.

A path from the root spells a prefix, and each node holds one block's keys and values. The turns of
a trajectory thus share their history, and the trajectories of a group share their prompt. Keys and
values depend on the weights, so a weight swap clears the tree.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from torch import Tensor

BLOCK_TOKENS = 16
"""Tokens per block: few enough that little of a shared prompt is computed twice, and enough for
efficient copying."""


@dataclass(eq=False, slots=True)
class _Node:
    """One block of tokens in the tree."""

    parent: _Node | None
    block: tuple[int, ...]
    slots: Tensor | None
    """The block's keys and values, as `Rows.stored` gives them; the root has none."""
    children: dict[tuple[int, ...], _Node] = field(default_factory=dict)


class PrefixTree:
    """A tree of whole blocks. The caller limits its size by calling `evict`."""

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


def _whole(tokens: Sequence[int]) -> int:
    """Returns the number of tokens that fill whole blocks."""
    return len(tokens) - len(tokens) % BLOCK_TOKENS
