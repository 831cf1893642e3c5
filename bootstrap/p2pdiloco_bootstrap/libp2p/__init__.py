"""The libp2p host: p2pd, the DHT, relays, and HTTP over streams.

Read first:
host          A libp2p host: p2pd, the DHT, and HTTP over libp2p streams.
p2pd          Runs p2pd, hivemind's build of go-libp2p, which carries all our traffic.
streams       aiohttp's client and server on libp2p streams that p2pd has opened.
discovery     Finds a run's members through signed, expiring DHT records.
reachability  NAT traversal: reachability checks, relay slots and hole punching.
"""
