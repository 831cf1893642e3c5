"""Identifiers and bounded field types of messages, events and actions."""

from dataclasses import dataclass
from typing import Annotated, Literal, NewType

from pydantic import Field

from p2pdiloco.display import printable

PeerId = NewType("PeerId", str)
"""A libp2p peer id in base58. It contains the peer's Ed25519 public key."""

Count = Annotated[int, Field(ge=0, lt=2**63)]
Seconds = Annotated[float, Field(ge=0, le=1e9, allow_inf_nan=False)]
PeerText = Annotated[PeerId, Field(min_length=1, max_length=128, pattern=r"^[!-~]*$")]
Digest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
"""A blake2b-256 digest, in hex."""
SENTENCE_CHARS_MAX = 200
Sentence = Annotated[str, Field(max_length=SENTENCE_CHARS_MAX, pattern=r"^\P{Cc}*$")]
"""Text for people. It has no control characters, because logs and terminals show it."""
FragmentIndex = Annotated[int, Field(ge=0, lt=4096)]
OMITTED_IF_EMPTY = Field(exclude_if=lambda value: not value)
"""Marks a field that is usually empty, and then takes no bytes in a message or a record."""


@dataclass(frozen=True, slots=True, order=True)
class RoundId:
    """Identifies one try at making `version` of `fragment`, under one term and attempt."""

    fragment: FragmentIndex
    version: Annotated[int, Field(ge=1, lt=2**53)]
    term: Count
    attempt: Count

    @property
    def fence(self) -> tuple[int, int]:
        """The fencing token.

        Members decline a round whose token is lower than one they have seen.
        """
        return self.term, self.attempt

    def __str__(self) -> str:
        return f"fragment {self.fragment} v{self.version} (term {self.term}.{self.attempt})"


MixPart = Literal["start", "outer", "local"]
"""What gossip partners exchange.

"start" is the parameters at the start of a round, "outer" the outer gradient at its end, and
"local" the learner's current values.
"""


@dataclass(frozen=True, slots=True, order=True)
class MixId:
    """Identifies one exchange of vectors among gossip partners."""

    fragment: int
    round: int
    part: MixPart

    def __str__(self) -> str:
        return f"{self.part} of round {self.round} of fragment {self.fragment}"


def sentence(text: str) -> str:
    """Returns the text as a `Sentence`: printable, and cut if it is too long."""
    return printable(text[:SENTENCE_CHARS_MAX])
