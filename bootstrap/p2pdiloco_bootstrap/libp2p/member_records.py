"""Signs DHT records, and validates them before a node stores or uses them.

A record is msgpack, followed by the member's signature. The signature covers a domain prefix, the
DHT key, the peer id, the expiry and the content.
"""

import struct
import time
import warnings

from p2pdiloco_bootstrap.membership.identity import Identity, verify
from p2pdiloco_bootstrap.membership.invite import unpack_or_none

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # importing hivemind runs deprecated parts of torch
    from hivemind.dht.crypto import DHTRecord, RecordValidatorBase

RECORD_LIFETIME_S_MAX = 7200.0
"""Records that expire later are refused, so that strangers cannot hold memory for ever."""

RECORD_BYTES_MAX = 4096
"""The largest record, with its signature. Sixteen addresses and some roles take 1,500 bytes."""

SUBKEY_BYTES_MAX = 64
"""The largest subkey. A subkey is a peer id in msgpack, which takes 54 bytes."""

_DOMAIN = b"p2pdiloco member\0"
_SIGNATURE_BYTES = 64


class MemberRecords(RecordValidatorBase):  # type: ignore[misc]  # hivemind has no types
    """Signs our records, and rejects malformed or forged ones."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity

    def sign_value(self, record: DHTRecord) -> bytes:
        content = bytes(record.value)
        return content + self._identity.sign(_signed_bytes(record, content))

    def strip_value(self, record: DHTRecord) -> bytes:
        return bytes(record.value[:-_SIGNATURE_BYTES])

    def validate(self, record: DHTRecord) -> bool:
        peer = unpack_or_none(record.subkey)
        content = record.value[:-_SIGNATURE_BYTES]
        signature = record.value[-_SIGNATURE_BYTES:]
        return (
            isinstance(peer, str)
            and len(record.subkey) <= SUBKEY_BYTES_MAX
            and len(record.value) <= RECORD_BYTES_MAX
            and record.expiration_time <= time.time() + RECORD_LIFETIME_S_MAX
            and len(signature) == _SIGNATURE_BYTES
            and isinstance(unpack_or_none(content), bytes)  # garbage would break every look-up
            and verify(peer, _signed_bytes(record, content), signature)
        )


def _signed_bytes(record: DHTRecord, content: bytes) -> bytes:
    expiry = struct.pack(">d", record.expiration_time)
    key: bytes = record.key + bytes((len(record.subkey) % 256,)) + record.subkey
    return _DOMAIN + key + expiry + content
