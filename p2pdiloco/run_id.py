"""The id of a run. Commands that must start quickly need it without the spec's imports."""

from hashlib import blake2b


def run_id(spec_bytes: bytes, owner: str) -> str:
    """Returns the blake2b-128 of the spec's bytes and the owner's public key, in hex."""
    return blake2b(spec_bytes + bytes.fromhex(owner), digest_size=16).hexdigest()
