"""Names the ways in which a node is reached. It imports no hivemind, so `doctor` can use it."""

from dataclasses import dataclass
from enum import StrEnum

TUNNEL_FAILS = "not working"
"""The start of `network.tunnel` in the status while the tunnel has a problem."""

RELAYED_ADVICE = (
    "Try another network, or forward a port to this machine and join with `--listen 0.0.0.0:PORT`. "
    "Or any member can run `p2pdiloco relay INVITE` on a machine that can be dialed."
)
"""The advice for a member whose tunnels stay relayed."""


class Reach(StrEnum):
    """How other nodes reach this one.

    Each value is a part of the sentence in the status field `network.reach`. The doctor reads that
    sentence from a running node, and `of` recognizes the kind by these words.
    """

    TUNNELLED = "other nodes reach this one by its tunnel"
    UNTESTED = "nobody has tried to dial this node"
    OUTBOUND_ONLY = "it can only dial others"
    RELAYED = "it is reached through"
    DIRECT = "other nodes can dial this one"

    @classmethod
    def of(cls, sentence: str) -> Reach:
        return next((each for each in cls if each in sentence), cls.DIRECT)


class PathKind(StrEnum):
    DIRECT = "direct"
    RELAYED = "relayed"
    NONE = "none"


@dataclass(frozen=True, slots=True)
class PeerPath:
    kind: PathKind
    words: str
    """A description that names the relay, or the cause if there is no path."""
