"""Plans the tree down which a merge is streamed.

Each node passes the bytes on while they are still arriving. A merge therefore takes the time of one
copy at the tree's common rate, plus a fixed delay for each level. A node has as many children as
its uplink can feed at that rate. So a large merge among equal uplinks follows a chain, a small one
goes straight to everybody, and a slow uplink is a leaf.

Uplinks and rates are in bytes per second. Node 0 is the root, and an uplink of 0 serves nobody.
"""

from collections.abc import Sequence

HOP_S = 0.08
"""The delay of one level: an announcement, a request, and the first piece of the answer."""
TREE_NODES_MAX = 64
"""The most receivers in a tree. In a larger swarm some inner node would nearly always be gone."""
RATE_STEP = 2**-0.5
"""Each tree that is tried is wider than the one before, and has this share of its rate."""
_ROUNDING = 1e-9


def highest_rate(uplinks: Sequence[float]) -> float:
    """Returns the highest rate at which the uplinks can feed one copy to each receiver."""
    num_copies = max(1, len(uplinks) - 1)
    # A node can feed one child at its whole uplink, two at half of it, and so on. The best
    # `num_copies` of these offers are taken, and the slowest of those sets the rate.
    offers = [uplink / copies for uplink in uplinks for copies in range(1, num_copies + 1)]
    offers.sort(reverse=True)
    return min(uplinks[0], offers[num_copies - 1])


def fastest_tree(uplinks: Sequence[float], num_bytes: float, hop_s: float = HOP_S) -> list[range]:
    """Returns the children of each node in the tree that delivers `num_bytes` soonest.

    Earlier nodes are placed nearer to the root, so the caller lists fast uplinks first.
    """
    rate = highest_rate(uplinks)
    candidates = []
    while True:
        tree = _tree_at(rate, uplinks)
        if tree:
            copy_s = max(len(tree[i]) * num_bytes / up for i, up in enumerate(uplinks) if up)
            depth = _depth_of(tree)
            candidates.append((copy_s + depth * hop_s, tree))
            if depth <= 1:
                return min(candidates, key=lambda candidate: candidate[0])[1]
        rate *= RATE_STEP


def _tree_at(rate: float, uplinks: Sequence[float]) -> list[range] | None:
    """Fills a tree level by level. Returns None if it cannot reach every node at this rate."""
    tree = []
    num_placed = 1
    for node, uplink in enumerate(uplinks):
        if node >= num_placed:
            return None
        num_children = min(int(uplink / rate + _ROUNDING), len(uplinks) - num_placed)
        tree.append(range(num_placed, num_placed + num_children))
        num_placed += num_children
    return tree


def _depth_of(tree: Sequence[range]) -> int:
    depths = [0] * len(tree)
    for node, children in enumerate(tree):
        for child in children:
            depths[child] = depths[node] + 1
    return max(depths)
