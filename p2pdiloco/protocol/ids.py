"""Identifiers and bounded field types of messages, events and actions."""

from dataclasses import dataclass
from typing import Annotated, Literal, NewType

from pydantic import Field

from p2pdiloco.display import printable

PeerId = NewType("PeerId", str)
"""Base58 text of a libp2p peer id; the Ed25519 public key can be read out of it."""

Count = Annotated[int, Field(ge=0, lt=2**63)]
Seconds = Annotated[float, Field(ge=0, le=1e9, allow_inf_nan=False)]
PeerText = Annotated[PeerId, Field(min_length=1, max_length=128, pattern=r"^[!-~]*$")]
Digest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
"""A blake2b-256 digest, in hex."""
SENTENCE_CHARS_MAX = 200
Sentence = Annotated[str, Field(max_length=SENTENCE_CHARS_MAX, pattern=r"^\P{Cc}*$")]
"""Text for people; without control characters, since logs and terminals show it."""
FragmentIndex = Annotated[int, Field(ge=0, lt=4096)]
OMITTED_IF_EMPTY = Field(exclude_if=lambda value: not value)
"""Marks a later field, so that the bytes and digests of older runs stay as they are."""


@dataclass(frozen=True, slots=True, order=True)
class RoundId:
    """Identifies one try to make `version` of `fragment`, fenced by (term, attempt)."""

    fragment: FragmentIndex
    version: Annotated[int, Field(ge=1, lt=2**53)]
    term: Count
    attempt: Count

    @property
    def fence(self) -> tuple[int, int]:
        return self.term, self.attempt

    def __str__(self) -> str:
        return f"fragment {self.fragment} v{self.version} (term {self.term}.{self.attempt})"


MixPart = Literal["start", "outer", "local"]
"""What partners swap: the parameters at a round's start, the outer gradient at its end, or the
learner's values."""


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
