"""The network layer: identity, invites, the libp2p host and the peer API."""
