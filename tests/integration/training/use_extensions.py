"""Uses the environment that `test_extending.py` has added to a fork in the current directory."""

from pathlib import Path

from p2pdiloco import read_spec_file
from p2pdiloco.rollout.request import Token
from p2pdiloco.tasks.rl.checks import check_shape
from p2pdiloco.tasks.rl.rules import rulebook_of


def use_environment() -> None:
    rules = rulebook_of(read_spec_file(Path("sorting.toml")), "run", 0)
    conversation = rules.conversation(0)
    digits = sorted(token for token in conversation.tokens if chr(token).isdigit())
    conversation.answered([Token(token, -0.5, 0) for token in [*digits, ord("\n")]])
    assert len(digits) == 5 and conversation.episode.reward == 1
    check_shape(conversation.episode, rules)


if __name__ == "__main__":
    use_environment()
