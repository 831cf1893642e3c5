"""The ways in which a node is reached. It imports no hivemind, so that `doctor` can use it."""

from enum import StrEnum


class Reach(StrEnum):
    """Each value is part of `network.reach`, all that a released node's status says of this."""

    UNTESTED = "nobody has tried to dial this node"
    OUTBOUND_ONLY = "it can only dial others"
    RELAYED = "it is reached through"
    DIRECT = "other nodes can dial this one"

    @classmethod
    def of(cls, sentence: str) -> "Reach":
        return next((each for each in cls if each in sentence), cls.DIRECT)
