"""The reward of `demo --task rl`. trl.GRPOTrainer takes it as it is."""

import re

COLORS = ("red", "blue", "green", "yellow", "black", "white", "pink", "brown", "purple", "orange")


def names_the_color(
    completions: list[list[dict[str, str]]], color: list[str], **_other_columns: object
) -> list[float]:
    """Returns 1 for an answer that names the right color and no other, else 0."""
    answers = (re.findall("[a-z]+", messages[-1]["content"].lower()) for messages in completions)
    return [
        float(set(words).intersection(COLORS) == {right})
        for words, right in zip(answers, color, strict=True)
    ]
