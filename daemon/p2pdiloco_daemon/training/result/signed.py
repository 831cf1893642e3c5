"""The result as the owner signs it, and as members ask for it.

Every member gets all of it, so it has no sample from the data, and no score on anybody's own data.
"""

import hashlib
from collections.abc import Iterable
from typing import Self

from pydantic import BaseModel, ValidationError

from p2pdiloco.errors import PeerError
from p2pdiloco_bootstrap.membership.identity import Identity, verify_with_key
from p2pdiloco_daemon.status.whole_run import ResultSummary

RESULT_PATH = "/v1/result"
"""The route of a `ResultAnswer`. A member appends the `tag` of its result, or "none"."""
WEIGHTS_PATH = "/v1/file/result"
"""The route of the chosen weights. A member appends one of the result's `weights`."""
ANSWER_BYTES_MAX = 1 << 20
"""The digests of 400 fragments take 60 KB, and the answers to a prompt far less."""

NO_RESULT = (
    "the owner's result has not arrived, so this node has the final model, without scores; "
    "`p2pdiloco join` fetches the result, which may be a better model, while the owner is online"
)

_SIGNED_DOMAIN = b"p2pdiloco run result\0"
"""The prefix of the signed message, so that the signature is valid for nothing but a result."""


class Result(BaseModel, frozen=True):
    """Describes the model that the owner has chosen at one end of a run."""

    run_id: str
    end: tuple[str, ...]
    """The digest of each fragment's head in the final model. A run that is extended has another."""
    weights: tuple[str, ...] = ()
    """The `payload_digest` of each fragment's chosen values, unless those are the final model's."""
    num_merges: int
    tokens: int
    """The training that went into the chosen weights."""
    held_out: str | None = None
    """Their evaluation, in the words of a model card."""
    summary: ResultSummary

    def is_of(self, digests: Iterable[str]) -> bool:
        """Returns whether this is the result of the final model whose heads have these digests."""
        return self.end == tuple(digests)


class SignedResult(BaseModel, frozen=True):
    """A result as it is sent and stored. The signed text is never encoded again."""

    text: str
    signature: str

    @classmethod
    def of(cls, result: Result, owner: Identity) -> Self:
        text = result.model_dump_json()
        return cls(text=text, signature=owner.sign(_SIGNED_DOMAIN + text.encode()).hex())

    @property
    def tag(self) -> str:
        return hashlib.sha256(self.text.encode()).hexdigest()[:16]

    def verified(self, owner: str, run_id: str) -> Result:
        """Returns the result. Raises PeerError unless this owner has signed it for this run."""
        try:
            message = _SIGNED_DOMAIN + self.text.encode()
            if not verify_with_key(owner, message, bytes.fromhex(self.signature)):
                raise PeerError("the result is not signed by the run's owner")
            result = Result.model_validate_json(self.text)
        except (ValidationError, ValueError) as error:
            raise PeerError("the result is malformed") from error
        if result.run_id != run_id:
            raise PeerError("the result is that of another run")
        return result


class ResultAnswer(BaseModel, frozen=True):
    """What the owner's node answers to a member that asks for the result."""

    result: SignedResult | None = None
    """It is left out if there is none yet, or if the member has this one."""
    is_coming: bool = False
    """Whether the owner's node is still working on it."""
