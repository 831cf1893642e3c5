"""The HTTP API that peers serve to each other.

app          The first peer's network side: DHT role, key and genesis weights.
peer_api     The HTTP API that a peer serves to other peers.
probe_route  `POST /v1/probe`: a discarded upload by which a member times its uplink.
"""
