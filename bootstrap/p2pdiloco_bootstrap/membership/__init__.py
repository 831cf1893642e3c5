"""Identities, invites, and the certificates that admit a peer.

Read first:
identity     A node's identity: an Ed25519 key file, its peer id, and signatures.
invite       Invites: one line of text that lets a stranger find and check a run.
certificate  Membership certificates: Ed25519 signature chains from owner to peer.
gate         Admission control for the peers of a members-only run.
"""
