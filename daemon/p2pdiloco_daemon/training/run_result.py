"""The one result of a finished run: its chosen weights, its scores, and what it has forgotten.

The chosen weights are the owner's best model or its average, and may differ from the final model.
The owner's node signs the result, and each member fetches it (`member/result_fetch.py`). Every
member gets all of it, so it has no sample from the data, and no score on anybody's own data.

DIR/fragments/result.json        the signed result
DIR/fragments/result-N.weights   on a member, fragment N's chosen values, unless they are the final

The weights are written first, so a stored result always has them. The owner needs no such copy.
All access to those files blocks.
"""

import hashlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Self

import numpy as np
from pydantic import BaseModel, ValidationError

from p2pdiloco.errors import PeerError, StoreError
from p2pdiloco.optim.fragment_state import payload_digest
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.paging import Buffer
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.membership.identity import Identity, verify_with_key
from p2pdiloco_daemon.status.whole_run import ResultSummary
from p2pdiloco_daemon.storage.files import (
    disk_access,
    read_json,
    warn_skipped,
    write_json,
    write_whole,
)
from p2pdiloco_daemon.storage.layout import RESULT_FILE as RESULT_FILE
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.storage.replay import saved_heads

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
    """The digest of each fragment's head in the final model. They change if the run is extended."""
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


def saved_result(directory: Path, run: SignedSpec) -> Result | None:
    """Returns the result of the model that the peer has saved, or None if it has none."""
    signed = read_result(directory, run)
    result = signed.verified(run.owner, run.run_id) if signed else None
    digests = (head.digest for head in saved_heads(directory))
    return result if result and result.is_of(digests) else None


def has_result(directory: Path) -> bool:
    """Returns whether the member in this directory has the result of its saved model."""
    run = open_directory(directory, None).spec()
    return bool(run and saved_result(directory, run))


def read_result(directory: Path, run: SignedSpec) -> SignedResult | None:
    """Returns the stored result of any end of the run, or None if it is missing or damaged."""
    signed = read_json(directory / RESULT_FILE, SignedResult)
    try:
        if signed:
            signed.verified(run.owner, run.run_id)
    except PeerError:
        warn_skipped(directory / RESULT_FILE, "is damaged")
        return None
    return signed


def write_result(directory: Path, signed: SignedResult) -> None:
    """Raises StoreError if the disk fails."""
    write_json(directory / RESULT_FILE, signed)


def remove_result(directory: Path) -> None:
    """Makes the result count as missing. Raises StoreError."""
    with disk_access(directory):
        (directory / RESULT_FILE).unlink(missing_ok=True)


def write_weights(directory: Path, fragment: int, values: Buffer) -> None:
    """Raises StoreError if the disk fails."""
    write_whole(_weights_path(directory, fragment), b"", [values])


def read_weights(directory: Path, digests: Sequence[str]) -> list[Vector]:
    """Returns the chosen values of each fragment. Raises StoreError if they are damaged."""
    weights = [mapped_weights(directory, *each) for each in enumerate(digests)]
    whole = [each for each in weights if each is not None]
    if len(whole) < len(weights):
        raise StoreError(
            f"the weights of the run's result in {directory} are damaged; `p2pdiloco join` fetches "
            "them again while the owner is online, and `export --newest` writes the final model"
        )
    return whole


def mapped_weights(directory: Path, fragment: int, digest: str) -> Vector | None:
    """Returns a fragment's chosen values, or None unless they are there with this digest."""
    try:
        values = np.memmap(_weights_path(directory, fragment), np.float32, mode="c")
    except OSError, ValueError:
        return None
    return np.asarray(values) if payload_digest(values.data.cast("B")) == digest else None


def _weights_path(directory: Path, fragment: int) -> Path:
    return directory / "fragments" / f"result-{fragment}.weights"
