"""Identities, invites, and the certificates that admit a peer.

addresses     Multiaddrs as text and as the bytes that p2pd takes.
certificate   Membership certificates: Ed25519 signature chains from owner to peer.
gate          Admission control for the peers of a members-only run.
identity      A node's identity: an Ed25519 key file, its peer id, and signatures.
invite        Invites: one line of text that lets a stranger find and check a run.
protobuf      Minimal protobuf for libp2p's messages: varints, bytes and nesting.
relay_ticket  Tickets: one line of text with which an owner claims a relay for a run.
tokens        Tokens that people paste: msgpack and a checksum in base64url.
visits        Lets the holder of an invite test a connection without joining.
"""
