"""The libp2p host: p2pd, the DHT, relays, and HTTP over streams.

connection_pruning  Closes connections that are dead or needlessly relayed.
control             A client of p2pd's control socket.
control_sockets     Paths of the sockets between a host and its p2pd, and their cleanup.
dht                 hivemind's DHT node and client on our p2pd, with translated errors.
dialer              Remembers the addresses of peers, and dials the direct ones first.
discovery           Finds a run's members through signed, expiring DHT records.
handshake           Exchanges certificates with peers, and disconnects those that have none.
host                A libp2p host: p2pd, the DHT, and HTTP over libp2p streams.
host_options        The options of a host, their checks, and p2pd's flags for them.
interfaces          Lists this machine's interfaces, and the addresses at which peers may reach it.
limits              Limits on a host's connections, relay slots and circuits.
member_records      Signs DHT records, and validates them before a node stores or uses them.
neighbours          Keeps a host connected to bootstrap peers and relays, and in the DHT.
p2pd                Runs p2pd, hivemind's build of go-libp2p, which carries all our traffic.
packing             Stream compression of HTTP headers and control messages.
ports               Checks whether a TCP port can be listened on.
reachability        NAT traversal: reachability checks, relay slots and hole punching.
redial              Redials peers that a request could not reach, with exponential backoff.
relay               Starts a circuit relay with high limits, and reserves slots at others.
round_trips         Measures the round trip to each peer, by which timeouts grow.
serving             Shared parts of the HTTP servers: sender identity, limits, streaming.
streams             aiohttp's client and server on libp2p streams that p2pd has opened.
tcp_meter           Reads a process's TCP byte counters from Linux, as `ss -ti` does.
throttle            Holds a node to its upload cap, and counts all that it sends and receives.
throttled_stream    A transport between aiohttp and a stream that applies the upload cap.
without_torch       Lets a process use hivemind's DHT without importing torch.
"""
