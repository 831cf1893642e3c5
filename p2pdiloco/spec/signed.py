"""The signed spec that peers exchange, and its verification.

`p2pdiloco bootstrap` completes a draft with the digests of the initial weights, and signs its
`canonical_bytes`. The run id is the digest of those bytes and the owner's public key. A node takes
part in a run only after it has verified the signed spec with `SignedSpec.unpack`.

A run's members form a *membership*, which can outlive the run. Its id is drawn before its first
run is signed, and each run names that id in its genesis. Only the owner's signature ties a run to
the membership, so a spec must be checked against the owner's key from the invite.

The signed bytes state the protocol and the value of every key. A change of a default or a recipe
therefore never changes a run.

This module has no cryptographic keys, which belong to the bootstrap package. The caller passes a
`Verify` function instead.
"""

import json
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Self

import msgpack
from pydantic import JsonValue, ValidationError

from p2pdiloco.errors import PeerError, UnsupportedRunError
from p2pdiloco.protocol.wire import PROTOCOL_VERSION
from p2pdiloco.registry import NotInstalledError
from p2pdiloco.run_id import named_membership_id, run_id
from p2pdiloco.spec.run import RunSpec
from p2pdiloco.spec.toml import describe_errors

MAX_SPEC_BYTES = 512 * 1024
"""The largest spec.

The digests of 400 fragments take 30 KB, 1,024 shards take 130 KB, and 2,000 tensors take 250 KB.
"""

_PROTOCOL_KEY = "protocol_version"

_SIGNED_DOMAIN = b"p2pdiloco run spec\0"
"""The prefix of the signed message, so that the signature is valid for nothing but a spec."""

Verify = Callable[[str, bytes, bytes], bool]
"""Takes the owner's public key in hex, the signed bytes and a signature, and returns whether the
signature is the owner's."""


@dataclass(frozen=True)
class SignedSpec:
    """A run's spec as peers send and store it. The signed bytes are never encoded again."""

    spec_bytes: bytes
    owner: str
    """The owner's public key in hex."""
    signature: bytes

    @property
    def run_id(self) -> str:
        """The blake2b-128 digest of the spec's bytes and the owner's key, as 32 hex digits."""
        return run_id(self.spec_bytes, self.owner)

    @cached_property
    def membership_id(self) -> str:
        """The id for which the run's invites, certificates and revocations are signed."""
        return named_membership_id(self.spec_bytes) or self.run_id

    @property
    def generation(self) -> int:
        """The number of the membership's earlier runs."""
        assert self.spec.genesis
        return self.spec.genesis.generation

    @cached_property
    def spec(self) -> RunSpec:
        """The parsed spec. Raises PeerError unless the bytes are a complete, canonical spec."""
        return spec_from_bytes(self.spec_bytes)

    @property
    def is_outdated(self) -> bool:
        """Whether the spec states a lower protocol than ours, so that no node here can run it."""
        with suppress(ValueError, RecursionError):
            match json.loads(self.spec_bytes):
                case {"protocol_version": int(version)}:
                    return version < PROTOCOL_VERSION
        return False

    def pack(self) -> bytes:
        """Encodes the three fields with msgpack."""
        fields = {"spec": self.spec_bytes, "owner": self.owner, "signature": self.signature}
        return bytes(msgpack.packb(fields))

    @classmethod
    def unpack(
        cls,
        buffer: bytes,
        verify: Verify,
        owner: str | None = None,
        membership_id: str | None = None,
    ) -> Self:
        """Decodes and verifies the result of `pack`.

        Raises PeerError if the size, form, signature or content is invalid, or if the spec is not
        of a given `owner` and `membership_id`.
        """
        signed = cls.unpack_envelope(buffer, verify)
        if owner not in (None, signed.owner):
            raise PeerError(f"the spec is signed by {signed.owner}, the invite by {owner}")
        if membership_id not in (None, signed.membership_id):
            raise PeerError(
                f"this is the spec of another run: expected run {membership_id}, "
                f"got run {signed.membership_id}; ask the run's owner for a new invite"
            )
        try:
            spec_from_bytes(signed.spec_bytes)
        except PeerError as error:
            raise UnsupportedRunError(str(error)) from error
        return signed

    @classmethod
    def unpack_envelope(cls, buffer: bytes, verify: Verify) -> Self:
        """Verifies the signature as `unpack` does, but leaves the signed bytes unread."""
        signed = cls._parse(buffer)
        if not verify(signed.owner, bytes_to_sign(signed.spec_bytes), signed.signature):
            raise PeerError(f"the spec is not signed by its owner {signed.owner}; do not use it")
        return signed

    @classmethod
    def _parse(cls, buffer: bytes) -> Self:
        if len(buffer) > 2 * MAX_SPEC_BYTES:
            raise PeerError(
                f"a signed spec has at most {2 * MAX_SPEC_BYTES} bytes, got {len(buffer)}"
            )
        try:
            fields = msgpack.unpackb(buffer)
        except (ValueError, msgpack.UnpackException) as error:
            raise PeerError(
                f"expected a signed spec in msgpack, got {len(buffer)} bytes of something else"
            ) from error
        match fields:
            case {"spec": bytes(spec_bytes), "owner": str(owner), "signature": bytes(signature)}:
                if not re.fullmatch(r"[0-9a-f]{64}", owner):
                    raise PeerError(
                        f"an owner is a public key of 64 hex digits, got {owner[:70]!r}"
                    )
                return cls(spec_bytes, owner, signature)
        raise PeerError(
            "a signed spec has the fields spec, owner and signature; these bytes do not"
        )


def canonical_bytes(spec: RunSpec) -> bytes:
    """Returns the bytes that are signed: the protocol and all keys, as compact and sorted JSON."""
    return _compact(spec.model_dump(mode="json") | {_PROTOCOL_KEY: PROTOCOL_VERSION})


def spec_from_bytes(spec_bytes: bytes) -> RunSpec:
    """Parses the `canonical_bytes` of a run, or raises PeerError."""
    if len(spec_bytes) > MAX_SPEC_BYTES:
        raise PeerError(f"a spec has at most {MAX_SPEC_BYTES} bytes, got {len(spec_bytes)}")
    try:
        values = json.loads(spec_bytes)
        keys = _keys_of_our_protocol(values)
        keys_json = json.dumps(keys)
    except (ValueError, RecursionError) as error:
        raise PeerError(
            f"expected a spec in JSON, got {len(spec_bytes)} bytes of something else"
        ) from error
    try:
        # Strict mode accepts a list in place of a tuple only when it validates JSON.
        spec = RunSpec.model_validate_json(keys_json)
    except ValidationError as error:
        raise PeerError(_why_refused(error, keys)) from error
    states_every_value = spec.model_dump(mode="json") == keys
    if not states_every_value or _compact(values) != spec_bytes:
        raise PeerError("the run's spec is not in canonical form: not written by this software")
    if spec.genesis is None:
        raise PeerError("the run's spec names no genesis weights: a draft, not a run")
    return spec


def _keys_of_our_protocol(values: JsonValue) -> dict[str, JsonValue]:
    """Returns a spec's keys without its protocol. Raises PeerError unless that is ours."""
    keys = dict(values) if isinstance(values, dict) else {}
    version = keys.pop(_PROTOCOL_KEY, None)
    if not isinstance(version, int):
        raise PeerError("the run's spec names no protocol: not written by this software")
    if version == PROTOCOL_VERSION:
        return keys
    if version > PROTOCOL_VERSION:
        remedy = "update p2pdiloco on this machine"
    else:
        remedy = "ask its owner to update p2pdiloco and start the run again"
    raise PeerError(
        f"the run needs protocol {version!s:.20}, and this p2pdiloco speaks {PROTOCOL_VERSION}; "
        f"{remedy}"
    )


def _compact(values: JsonValue) -> bytes:
    return json.dumps(values, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()


def _why_refused(error: ValidationError, values: JsonValue) -> str:
    """Explains why a signed spec is invalid here.

    A missing extension takes precedence, since updating p2pdiloco would not install it.
    """
    for item in error.errors():
        cause = item.get("ctx", {}).get("error")
        if isinstance(cause, NotInstalledError):
            key = ".".join(map(str, item["loc"]))
            return f"the run's spec: {key}: {cause}"
    problems = describe_errors(error, "the run's spec")
    match values:
        case {"genesis": {"manifest": {"versions": {"p2pdiloco": str(version)}}}}:
            return f"{problems}\nthe run was made with p2pdiloco {version:.40}; use that or later"
    return problems


def bytes_to_sign(spec_bytes: bytes) -> bytes:
    """Returns the message that the owner's key signs."""
    return _SIGNED_DOMAIN + spec_bytes
