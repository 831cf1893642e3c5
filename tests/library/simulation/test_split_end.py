"""After a partition across the end, each node has the sealed model or says that it cannot tell."""

import pytest
from seeds import seeds

from p2pdiloco.protocol.ending import Ending
from p2pdiloco.simulation.checkers import PromiseBroken
from p2pdiloco.simulation.night import simulate_split_end
from p2pdiloco.strategies.quorum.lineage_change import LineageChanges


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(12, quick=2))
def test_a_split_end_keeps_the_promises(seed: int) -> None:
    simulate_split_end(seed)


def test_the_simulations_find_a_replay_that_reopens_the_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(LineageChanges, "before_catch_up", lambda *_: None)
    with pytest.raises(PromiseBroken, match="its own replay"):
        for seed in range(20):
            simulate_split_end(seed)


@pytest.mark.exhaustive
def test_the_simulations_find_a_lone_model_that_is_called_final(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Ending, "is_final", property(lambda ending: ending.is_finished))
    with pytest.raises(PromiseBroken, match="calls a model final"):
        for seed in range(50):
            simulate_split_end(seed)
