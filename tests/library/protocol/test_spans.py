import random

from p2pdiloco.protocol.blocks import (
    Span,
    Spans,
    flattened,
    joined,
    packed,
    sliced,
    unflattened,
    unpacked,
)


def numbers(spans: list[Span]) -> list[int]:
    return [number for span in spans for number in range(*span)]


def test_spans_behave_as_a_set_of_numbers() -> None:
    rng = random.Random(0)
    for _ in range(300):
        *added, asked = [(start := rng.randrange(40), start + rng.randint(-2, 9)) for _ in range(7)]
        spans, members = Spans(added), set(numbers(added))
        assert numbers(list(spans)) == sorted(members) and joined(spans) == list(spans)
        assert numbers(spans.gaps(asked)) == [n for n in range(*asked) if n not in members]
        assert all(start < stop for start, stop in spans.gaps(asked))
        assert numbers(sliced(spans, 3, 11)) == sorted(members)[3:11]
        assert unflattened(flattened(spans)) == list(unpacked(packed(spans))) == list(spans)


def test_a_limit_closes_the_smallest_gaps() -> None:
    spans = Spans([(0, 1), (5, 6), (7, 8), (20, 21)])
    spans.limit(3)
    assert list(spans) == [(0, 1), (5, 8), (20, 21)]
