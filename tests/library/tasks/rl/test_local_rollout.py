"""A whole step on one engine."""

from rl_builders import RULES, TASKS, generated
from rollout_builders import small_engine, small_model

from p2pdiloco.tasks.rl.checks import check_shape
from p2pdiloco.tasks.rl.playing import play_step


def test_a_step_is_played_to_its_end() -> None:
    model = small_model()
    episodes = play_step(small_engine(model), RULES)
    assert [episode.trajectory for episode in episodes] == list(range(TASKS.num_trajectories))
    for episode in episodes:
        check_shape(episode, RULES)
    assert episodes[1].tokens == generated(small_model(), trajectory=1).tokens
