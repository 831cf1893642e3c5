"""Identities, invites, and the certificates that admit a peer.

A node has an `identity.py`, and finds its run by an `invite.py`. That yields a `certificate.py`, a
chain of signatures from the owner, which the `gate.py` of every other peer checks.
"""
