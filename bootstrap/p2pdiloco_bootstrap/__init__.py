"""The network layer: identity, invites, the libp2p host and the peer API.

http/        The HTTP API that peers serve to each other.
libp2p/      The libp2p host: p2pd, the DHT, relays, and HTTP over streams.
membership/  Identities, invites, and the certificates that admit a peer.
"""
