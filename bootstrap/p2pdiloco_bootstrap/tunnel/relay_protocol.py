"""The parts of iroh's relay protocol that our server and our client share.

A client opens a WebSocket, signs a challenge, and then sends frames whose first byte is their type.
"""

import blake3

PROTOCOL = "iroh-relay-v2"

CHALLENGE = b"\x00"
AUTHENTICATION = b"\x01"
CONFIRMATION = b"\x02"
DENIAL = b"\x03"
SENT_DATAGRAM = b"\x04"
SENT_BATCH = b"\x05"
DELIVERED_DATAGRAM = b"\x06"
DELIVERED_BATCH = b"\x07"
PING = b"\x09"
PONG = b"\x0a"

KEY_BYTES = 32

FRAME_BYTES_MAX = 1 << 17
"""The largest frame that is accepted. iroh sends at most 64 KiB of datagrams in one."""

_CHALLENGE_CONTEXT = "iroh-relay handshake v1 challenge signature"


def message_to_sign(challenge: bytes) -> bytes:
    return blake3.blake3(challenge, derive_key_context=_CHALLENGE_CONTEXT).digest()
