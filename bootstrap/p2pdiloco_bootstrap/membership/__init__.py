"""Identities, invites, and the certificates that admit a peer to a run.

A node has a key (`identity.py`), and finds its run through an invite (`invite.py`). From the invite
it makes a certificate (`certificate.py`), which is a chain of signatures from the owner. Every
other peer checks that certificate at its gate (`gate.py`).
"""
