"""The node's side of the network: its host, and requests to peers.

audience       Tells who can reach a host at its addresses: anybody, or only neighbours.
capacity       Measures the uplink, by the probes of `p2pdiloco.bandwidth.capacity`.
checked_fetch  Checks a download against its digest, and finds who sent wrong bytes.
client         The HTTP client of the peer API.
download       Downloads one body from several donors at once, chunk by chunk.
network        Keeps the node on the network, with a new host whenever its p2pd exits.
"""
