"""Runs the libp2p daemon, and talks to it.

`p2pd.py` starts the process, and `control.py` is the client of its control socket.
"""
