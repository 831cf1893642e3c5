"""What the owner's node tells its members while their run is still a draft that is being checked.

A notice names the base model, so that members can fetch it meanwhile. It decides nothing else: the
signed spec says later which of those files belong to the run. A notice holds no free text, since an
error of the check may quote the owner's rows.
"""

from typing import Self

from pydantic import ValidationError, field_validator

from p2pdiloco.errors import PeerError
from p2pdiloco.spec.genesis import BaseFiles
from p2pdiloco.spec.section import Section
from p2pdiloco_bootstrap.membership.identity import Identity, verify_with_key

NOTICE_PATH = "/v1/draft"
NOTICE_BYTES_MAX = 256 * 1024
"""The largest notice. Each file of the base takes about 150 bytes."""

POLL_S = 0.5
"""How often a member asks for the notice, and so how late it may learn that the run is signed."""

_SIGNATURE_BYTES = 64


class DraftNotice(Section):
    """The state of the owner's check."""

    base: BaseFiles | None = None
    """The base under the run's adapter, or None if there is none or it is not known yet."""
    has_failed: bool = False

    @field_validator("base")
    @classmethod
    def _names_only_the_base(cls, base: BaseFiles | None) -> BaseFiles | None:
        if base and any(file.name.rpartition("/")[0] != "base" for file in base.files):
            raise ValueError("a notice names only files in base/")
        return base

    def signed(self, owner: Identity, membership_id: str) -> bytes:
        """Returns the owner's signature, followed by the notice as JSON."""
        body = self.model_dump_json().encode()
        return owner.sign(_bytes_to_sign(membership_id, body)) + body

    @classmethod
    def verified(cls, signed: bytes, owner: str, membership_id: str) -> Self:
        """Reads the result of `signed`. Raises PeerError unless it is this owner's and valid."""
        signature = signed[:_SIGNATURE_BYTES]
        body = signed[_SIGNATURE_BYTES:]
        if not verify_with_key(owner, _bytes_to_sign(membership_id, body), signature):
            raise PeerError("the notice of the draft is not signed by the run's owner")
        try:
            return cls.model_validate_json(body)
        except ValidationError as error:
            raise PeerError("the notice of the draft is malformed") from error


def _bytes_to_sign(membership_id: str, body: bytes) -> bytes:
    return b"p2pdiloco draft notice\0" + membership_id.encode() + b"\0" + body
