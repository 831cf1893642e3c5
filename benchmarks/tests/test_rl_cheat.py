"""Only a replay of its tokens can expose the cheat of `test_tolerant_swarm.py`."""

from benchmarks.harness.rl.cheat import best_end
from p2pdiloco.tasks.rl.checks import check_transcript
from p2pdiloco.tasks.rl.dispatch.turns import TurnId
from p2pdiloco.tasks.rl.rules import rulebook_of
from p2pdiloco_daemon.cli.demo import GUESSING


def test_the_cheats_stories_are_true_and_its_rewards_the_best() -> None:
    rules = rulebook_of(GUESSING, "run", 3)
    for trajectory in range(4):
        forged = best_end(TurnId(3, trajectory, 0), b"", rules)
        assert check_transcript(forged, rules) is None
        assert forged.reward == 1.0
