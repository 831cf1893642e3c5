"""The record of one aggregator's group, which is the first stage of a two-stage merge.

The merge record embeds the records of all groups, so that every member can settle its ledger from
the lineage alone. Each member takes ten bytes: its token count, and a hash of its id salted with
the digest of the merge's parent.
"""

import hashlib
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated

from pydantic import AfterValidator, Field

from p2pdiloco.protocol.ids import PeerId

GROUP_MAX = 44
"""The most groups in a round, and the most members in a group.

That allows 1,936 members, whose merge record is still within the size limit.
"""
COUNTER_LIMIT = 2**32
"""The exclusive limit on a member's tokens and steps in one round."""

_HASH_BYTES = 6
_ENTRY = struct.Struct(f"<{_HASH_BYTES}sI")


def _whole_entries(members: bytes) -> bytes:
    if len(members) % _ENTRY.size:
        raise ValueError(f"expected a multiple of {_ENTRY.size} bytes, got {len(members)}")
    return members


@dataclass(frozen=True, slots=True)
class GroupRecord:
    """The members of one group and their tokens, signed by the group's aggregator."""

    members: Annotated[
        bytes,
        Field(min_length=_ENTRY.size, max_length=GROUP_MAX * _ENTRY.size),
        AfterValidator(_whole_entries),
    ]
    signature: Annotated[bytes, Field(max_length=64)]
    """The aggregator's signature over `bytes_to_sign`."""

    @property
    def num_members(self) -> int:
        return len(self.members) // _ENTRY.size

    @property
    def claims(self) -> list[int]:
        """The tokens of each member."""
        return [tokens for _, tokens in _ENTRY.iter_unpack(self.members)]

    @property
    def tokens(self) -> int:
        return sum(self.claims)

    def tokens_of(self, member_hash: bytes) -> int:
        """Returns the tokens of the member with this hash, or 0 if it is not in the group."""
        entries = _ENTRY.iter_unpack(self.members) if member_hash in self.members else ()
        return sum(tokens for each, tokens in entries if each == member_hash)


def hash_of_member(peer: PeerId, parent: str) -> bytes:
    """Returns the hash that stands for the peer in a merge that follows `parent`."""
    return hashlib.blake2b(f"{parent}/{peer}".encode(), digest_size=_HASH_BYTES).digest()


def pack_members(tokens: Mapping[PeerId, int], parent: str) -> bytes:
    return b"".join(
        _ENTRY.pack(hash_of_member(peer, parent), num) for peer, num in sorted(tokens.items())
    )


def bytes_to_sign(run_id: str, parent: str, steps: int, members: bytes) -> bytes:
    return f"p2pdiloco group record/{run_id}/{parent}/{steps}/".encode() + members
