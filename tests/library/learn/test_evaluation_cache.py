"""An example is evaluated once per model, and no model gets another's result."""

from p2pdiloco.learn.evaluation_cache import MODELS_MAX, PIECES_MAX, EvaluationCache


def evaluated(cache: EvaluationCache, digest: str, count: int) -> list[int]:
    """Asks for a sample, and returns those of its examples that had to be evaluated."""
    asked: list[int] = []

    def evaluate(examples: list[int]) -> list[tuple[str, int]]:
        asked.extend(examples)
        return [(digest, each) for each in examples]

    with cache.of_model(digest):
        assert cache.complete(range(count), evaluate) == [(digest, n) for n in range(count)]
    assert cache.was_reused == (len(asked) < count)
    return asked


def test_only_the_further_examples_of_a_known_model_are_evaluated() -> None:
    cache = EvaluationCache()
    assert evaluated(cache, "a", 2) == evaluated(cache, "b", 2) == [0, 1]
    assert evaluated(cache, "a", 1) == []
    assert evaluated(cache, "a", 4) == [2, 3]
    assert evaluated(cache, "", 2) == evaluated(cache, "", 2) == [0, 1]


def test_a_long_curve_displaces_its_own_first_points_and_not_the_base_of_the_result() -> None:
    cache = EvaluationCache()
    evaluated(cache, "base", 16)
    for point in range(MODELS_MAX):
        evaluated(cache, str(point), 1)
    assert evaluated(cache, "base", 16) == []
    assert evaluated(cache, "0", 1) == [0]


def test_a_sample_is_counted_in_pieces_that_are_neither_tiny_nor_many() -> None:
    cache = EvaluationCache()
    counts: list[int] = []
    cache.on_progress = lambda num_done, *_: counts.append(num_done)
    with cache.of_model("a", piece_size_min=4):
        cache.complete(range(10), list)
    assert counts == [0, 4, 8, 10]
    counts.clear()
    evaluated(cache, "b", 1000)
    assert len(counts) == 1 + PIECES_MAX
