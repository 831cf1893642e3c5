"""The libp2p host: p2pd, the DHT, relays, and HTTP over streams.

Start with `host.py`. It runs the libp2p daemon (`p2pd/`), which carries all `traffic/`, and speaks
HTTP over its streams (`transport/`). `discovery.py` finds a run's members, `connections/` dials
them, and `nat/` gets through their NATs.
"""
