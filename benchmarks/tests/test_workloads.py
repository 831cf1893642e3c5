"""The benchmarks of convergence compare like with like."""

from benchmarks.convergence.vision_workload import _Quarters


def test_data_parallel_sees_exactly_the_images_of_the_four_learners() -> None:
    images = range(96)
    joint, own = _Quarters(images, 0, "abcd"), [_Quarters(images, 0, name) for name in "abcd"]
    batches = [joint.next_batch(32) for _ in range(3)]
    assert batches == [[i for each in own for i in each.next_batch(8)] for _ in range(3)]
    assert sorted(i for batch in batches for i in batch) == list(images)
