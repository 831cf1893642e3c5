"""The libp2p host: p2pd, the DHT, relays, and HTTP over streams.

Start with `host.py`. It runs the libp2p daemon (`p2pd.py`), which carries all traffic, and speaks
HTTP over its streams (`streams.py`, `http_server.py`). `discovery.py` finds a run's members, and
`reachability.py` gets through their NATs. `dialer.py` chooses among TCP, the tunnel and circuits.
"""
