"""Talks to this machine's peers: `node_client.py` to a node, `owner.py` to a run."""
