"""The benchmark of scores counts each of them once, on its side of the last step."""

from benchmarks.finetuning.scores import Look, figures_of


def test_a_learners_time_is_split_at_its_first_and_last_step() -> None:
    totals = [(10, 0, 0, 0), (15, 1, 2, 1), (50, 9, 30, 5), (113, 40, 95, 5), (143, 40, 95, 25)]
    assert figures_of([Look(*each) for each in totals]) == {
        "loaded_to_first_step_s": 3,
        "scores_before_s": 1,
        "steps": 40,
        "training_s": 100,
        "compute_s": 95,
        "scores_s": 4,
        "scores_after_s": 20,
        "after_s": 30,
    }
