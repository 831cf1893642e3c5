"""Messages between the rollout worker and its grammar process."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Advance:
    """Adds tokens to an answer, and asks which may follow; answered by `Allowed`."""

    id: int
    schema: str
    """The JSON schema of an answer that begins here, or empty for one that is known."""
    tokens: bytes
    """int32, in this machine's order."""
    limit_s: float
    """The processor time after which the process ends itself."""


@dataclass(frozen=True, slots=True)
class Forget:
    """Frees what the process keeps of an answer."""

    id: int


@dataclass(frozen=True, slots=True)
class Allowed:
    """The tokens that may follow, or the reason why the schema cannot be enforced."""

    mask: bytes = b""
    """A bit for each token, beginning with the lowest of the first byte."""
    error: str = ""
    spent_s: float = 0.0
