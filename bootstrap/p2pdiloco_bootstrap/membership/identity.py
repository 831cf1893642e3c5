"""A node's identity: an Ed25519 key file, its peer id, and signatures.

The file holds the key as libp2p's protobuf `PrivateKey(Type=Ed25519, Data=private 32 B + public 32
B)`, which p2pd reads as it is. A peer id of an Ed25519 key is the base58 text of an "identity"
multihash over the `PublicKey` protobuf (libp2p specs, peer-ids), so it contains the public key:
whoever knows a peer id can check that peer's signatures, without any exchange of keys.
"""

import fcntl
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from base58 import b58decode, b58encode
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from p2pdiloco.errors import UserError

_PRIVATE_KEY_PREFIX = bytes((0x08, 0x01, 0x12, 0x40))
"""The protobuf header of a private key: Type = 1 (Ed25519), and Data of 64 bytes."""

_PEER_ID_PREFIX = bytes((0x00, 0x24, 0x08, 0x01, 0x12, 0x20))
"""The header of an "identity" multihash of 36 bytes, and of the PublicKey protobuf inside it."""

PEER_ID_LENGTH_MAX = 60
"""Ed25519 peer ids have 52 characters; longer text is refused before it is decoded."""


@dataclass(frozen=True, slots=True)
class Identity:
    """A private key, with its public key and peer id."""

    private_key: Ed25519PrivateKey
    peer_id: str
    public_key: str
    """The public key as 64 hex digits, which is how a run spec names its owner."""

    @classmethod
    def generate(cls) -> Identity:
        return cls._of(Ed25519PrivateKey.generate())

    @classmethod
    def from_secret(cls, secret: bytes) -> Identity:
        """Returns the identity with this `secret`. Raises ValueError unless it has 32 bytes."""
        return cls._of(Ed25519PrivateKey.from_private_bytes(secret))

    @classmethod
    def load_or_create(cls, path: Path) -> Identity:
        """Loads the identity in `path`. If there is none, writes a new one there with mode 0600."""
        try:
            return cls._of(_parse_key_file(path.read_bytes(), path))
        except FileNotFoundError:
            identity = cls.generate()
            identity.save(path)
            return identity
        except OSError as error:
            raise UserError(
                f"cannot read the identity file {path}: {error.strerror}; "
                "make it readable for this user, or name another directory"
            ) from error

    def save(self, path: Path) -> None:
        """Writes the key to a new file with mode 0600. Raises UserError."""
        _write_key_file(path, self.private_key)

    @classmethod
    def _of(cls, private_key: Ed25519PrivateKey) -> Identity:
        public = private_key.public_key().public_bytes_raw()
        return cls(private_key, peer_id_of(public), public.hex())

    @property
    def secret(self) -> bytes:
        return self.private_key.private_bytes_raw()

    def sign(self, data: bytes) -> bytes:
        """Returns a deterministic signature of 64 bytes."""
        return self.private_key.sign(data)


def verify(peer_id: str, data: bytes, signature: bytes) -> bool:
    """Whether the key of `peer_id` made `signature` over `data`. Malformed input gives False."""
    public = public_key_of(peer_id)
    return public is not None and verify_with_key(public.hex(), data, signature)


def verify_with_key(public_key: str, data: bytes, signature: bytes) -> bool:
    """Verifies a signature like `verify`, but takes the public key in hex."""
    try:
        Ed25519PublicKey.from_public_bytes(bytes.fromhex(public_key)).verify(signature, data)
    except InvalidSignature, ValueError:
        return False
    return True


def peer_id_of(public_key: bytes) -> str:
    """Returns the peer id of a raw Ed25519 public key of 32 bytes."""
    return base58_encode(_PEER_ID_PREFIX + public_key)


def public_key_of(peer_id: str) -> bytes | None:
    """Returns the raw Ed25519 public key inside a peer id, or None if it holds no such key."""
    decoded = base58_decode(peer_id) if len(peer_id) <= PEER_ID_LENGTH_MAX else None
    if decoded is None or not decoded.startswith(_PEER_ID_PREFIX):
        return None
    public = decoded[len(_PEER_ID_PREFIX) :]
    return public if len(public) == 32 else None


def base58_encode(data: bytes) -> str:
    """Encodes bytes in Bitcoin's base58, in which libp2p writes peer ids."""
    return b58encode(data).decode()


def base58_decode(text: str) -> bytes | None:
    """Inverts `base58_encode`. Returns None for characters outside the alphabet."""
    with suppress(ValueError):
        # The library ignores trailing white space, which would give one key many peer ids.
        return b58decode(text) if text == text.rstrip() else None
    return None


def _parse_key_file(content: bytes, path: Path) -> Ed25519PrivateKey:
    body = content[len(_PRIVATE_KEY_PREFIX) :]
    if content.startswith(_PRIVATE_KEY_PREFIX) and len(body) == 64:
        private_key = Ed25519PrivateKey.from_private_bytes(body[:32])
        if private_key.public_key().public_bytes_raw() == body[32:]:
            return private_key
    raise UserError(
        f"{path} is not an identity file: expected an Ed25519 key of 68 bytes, got {len(content)} "
        "bytes of something else; restore it from a backup, or move it away to get a new identity"
    )


def _write_key_file(path: Path, private_key: Ed25519PrivateKey) -> None:
    public = private_key.public_key().public_bytes_raw()
    content = _PRIVATE_KEY_PREFIX + private_key.private_bytes_raw() + public
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        # With O_EXCL, one of two processes that start at once fails, instead of losing its key.
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.write(content)
                file.flush()
                _flush_to_drive(file.fileno())
        except OSError:
            path.unlink()  # A half-written key would be refused at every later start.
            raise
    except OSError as error:
        raise UserError(
            f"cannot write a new identity to {path}: {error.strerror}; "
            "make room and the directory writable for this user, or name another one"
        ) from error


def _flush_to_drive(descriptor: int) -> None:
    """Makes a file survive a power cut. On macOS, `fsync` leaves it in the drive's cache."""
    os.fsync(descriptor)
    if hasattr(fcntl, "F_FULLFSYNC"):
        with suppress(OSError):  # Some file systems, such as those of a network, lack it.
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
