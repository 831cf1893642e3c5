"""An example is evaluated once per model, and no model gets another's outcome."""

from p2pdiloco.learn.known_outcomes import MODELS_MAX, KnownOutcomes


def evaluated(known: KnownOutcomes, digest: str, count: int) -> list[int]:
    """Asks for a sample, and returns those of its examples that had to be evaluated."""
    asked: list[int] = []

    def evaluate(examples: list[int]) -> list[tuple[str, int]]:
        asked.extend(examples)
        return [(digest, each) for each in examples]

    with known.of_model(digest):
        assert known.complete(range(count), evaluate) == [(digest, n) for n in range(count)]
    assert known.was_reused == (len(asked) < count)
    return asked


def test_only_the_further_examples_of_a_known_model_are_evaluated() -> None:
    known = KnownOutcomes()
    assert evaluated(known, "a", 2) == evaluated(known, "b", 2) == [0, 1]
    assert evaluated(known, "a", 1) == []
    assert evaluated(known, "a", 4) == [2, 3]
    assert evaluated(known, "", 2) == evaluated(known, "", 2) == [0, 1]


def test_a_long_curve_displaces_its_own_first_points_and_not_the_base_of_the_result() -> None:
    known = KnownOutcomes()
    evaluated(known, "base", 16)
    for point in range(MODELS_MAX):
        evaluated(known, str(point), 1)
    assert evaluated(known, "base", 16) == []
    assert evaluated(known, "0", 1) == [0]
