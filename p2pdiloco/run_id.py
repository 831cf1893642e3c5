"""The ids of a run and of its membership.

Commands that must start quickly need them without the spec's imports.
"""

import json
from contextlib import suppress
from hashlib import blake2b


def run_id(spec_bytes: bytes, owner: str) -> str:
    """Returns the blake2b-128 of the spec's bytes and the owner's public key, in hex."""
    return blake2b(spec_bytes + bytes.fromhex(owner), digest_size=16).hexdigest()


def named_membership_id(spec_bytes: bytes) -> str | None:
    """Returns the id of the membership that a spec names, or None if its run founds one."""
    with suppress(ValueError, RecursionError):  # Whoever parses the whole spec reports this.
        match json.loads(spec_bytes):
            case {"genesis": {"membership_id": str(named)}}:
                return named
    return None
