"""Decides how long the sample answers at the end of a run may be.

The owner waits while the models answer. The base only has to show how it begins, and gets a share
of the run's time. A trained model's answers are what the owner judges, so it gets a larger
share. Either time sets a number of tokens, because a deadline could pass while long prompts are
still read.
"""

ANSWERS_SHARE = 0.01
ANSWERS_S_MIN = 3.0
"""Even the shortest run waits this long for the base, in which a fast one writes whole answers."""
TRAINED_ANSWERS_SHARE = 0.05
TRAINED_ANSWERS_S_MIN = 8.0
"""In this time, one core writes about 70 tokens of each answer of a 135M model."""
ANSWERS_S_MAX = 45.0
"""The deadline for all answers of one model, however few tokens they have by then."""
ANSWER_TOKENS_MIN = 16
"""The least room for an answer, enough to show that a model chats instead of giving a label."""


def answers_budget_s(run_s: float) -> float:
    """Returns the time for which the base may write, after a run of this length."""
    return min(ANSWERS_S_MAX, max(ANSWERS_S_MIN, ANSWERS_SHARE * run_s))


def trained_answers_budget_s(run_s: float) -> float:
    """Returns the time for which a trained model may write, after a run of this length."""
    return min(ANSWERS_S_MAX, max(TRAINED_ANSWERS_S_MIN, TRAINED_ANSWERS_SHARE * run_s))


def affordable_tokens(num_wanted: int, budget_s: float, token_s: float) -> int:
    """Returns the most tokens of an answer that grows by one token in `token_s`."""
    if num_wanted * token_s <= budget_s:
        return num_wanted
    return min(num_wanted, max(ANSWER_TOKENS_MIN, int(budget_s / token_s)))
