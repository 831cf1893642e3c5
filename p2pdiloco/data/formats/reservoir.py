"""Draws a uniform sample of bounded size from a stream, and always the same one."""

import heapq
from collections.abc import Callable, Iterable, Iterator
from random import Random


def reservoir[T, K](
    items: Iterable[T], keep: Callable[[T], tuple[K, float]], room: float
) -> list[K]:
    """Returns the first item and a sample of the others, in their order.

    `keep` returns what to keep of an item, and the room that it takes. Each item draws a priority,
    and the lowest priorities give way once the sample is full.
    """
    random = Random(0)
    kept: list[tuple[float, int, float, K]] = []
    priority_min = 0.0
    for number, item in enumerate(items):
        priority = random.random() if number else 1.0
        if priority < priority_min:
            continue
        value, cost = keep(item)
        heapq.heappush(kept, (priority, number, cost, value))
        room -= cost
        while room < 0 and len(kept) > 1:
            priority_min, _, freed, _ = heapq.heappop(kept)
            room += freed
    return [value for *_, value in sorted(kept, key=lambda entry: entry[1])]


def until_full[T](items: Iterable[T], cost: Callable[[T], float], room: float) -> Iterator[T]:
    """Yields the first items, including the one that exceeds the room."""
    for item in items:
        yield item
        room -= cost(item)
        if room < 0:
            return


def evenly_spaced(size: int, count: int) -> list[int]:
    """Returns up to `count` indexes below `size`, with the first and the last."""
    if size <= count:
        return list(range(size))
    return [index * (size - 1) // (count - 1) for index in range(count)]
