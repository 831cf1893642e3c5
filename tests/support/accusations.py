"""Recognizes the messages in which a node of an RL run reports another's invalid work."""

ACCUSATIONS = ("failed verification", "not true")
"""The dispatcher uses the first phrase. The refusal of a share or of a history has the second."""


def is_accusation(text: str) -> bool:
    return any(phrase in text for phrase in ACCUSATIONS)
