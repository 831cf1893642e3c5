"""Recognizes the messages in which a node of an RL run reports another's invalid work."""

ACCUSATIONS = ("malformed", "the episode of trajectory", "replies otherwise")


def is_accusation(text: str) -> bool:
    return any(phrase in text for phrase in ACCUSATIONS)
