"""Noise neither stops a run nor replaces its final model."""

from p2pdiloco.learn.early_stopping import evaluations_since, is_clearly_better


def test_a_lower_loss_does_not_beat_more_right_answers() -> None:
    assert not is_clearly_better(0.2, 0.8, 0.4, 0.9)
    assert is_clearly_better(0.2, 0.9, 0.4, 0.9)


def test_a_loss_near_zero_is_not_beaten_by_a_large_ratio() -> None:
    assert not is_clearly_better(0.001, None, 0.01, None)


def test_frequent_scores_use_up_no_more_patience_than_rare_ones() -> None:
    assert evaluations_since(100, range(251), 1000) == 3
    assert evaluations_since(100, range(0, 251, 50), 1000) == 3
    assert evaluations_since(1000, range(1100), None) == 1


def test_a_single_mistake_in_a_small_sample_does_not_make_an_earlier_model_better() -> None:
    assert not is_clearly_better(0.14, 0.75, 0.37, 0.75, num_examples=4)
    assert is_clearly_better(0.14, 0.75, 0.37, 0.75, num_examples=16)
    assert is_clearly_better(0.14, 0.75, 0.9, 0.75, num_examples=4)
