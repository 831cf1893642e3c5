"""The benchmark of the tasks compares like with like, and reports no seed that it tuned on."""

from benchmarks.convergence.tasks_report import ARMS, report
from benchmarks.convergence.tasks_vision import _Quarters


def test_data_parallel_sees_exactly_the_images_of_the_four_learners() -> None:
    images = range(96)
    joint, own = _Quarters(images, 0, "abcd"), [_Quarters(images, 0, name) for name in "abcd"]
    batches = [joint.next_batch(32) for _ in range(3)]
    assert batches == [[i for each in own for i in each.next_batch(8)] for _ in range(3)]
    assert sorted(i for batch in batches for i in batch) == list(images)


def test_the_result_takes_the_tuned_rate_and_leaves_out_the_tuning_seed() -> None:
    losses = {(0, 1): (9, 9, 9), (0, 2): (3, 1, 1), (1, 1): (3, 1, 1), (1, 2): (3, 2, 1)}
    runs = [
        {"arm": arm, "seed": seed, "factor": factor, "changes": {}, "loss": loss}
        for (seed, factor), by_arm in losses.items()
        for arm, loss in zip(ARMS, by_arm, strict=True)
    ]
    assert "| cell | 1 | 3.000 | 2.000 | 1.000 | 50% | 50% | missed |" in report({"cell": runs})
