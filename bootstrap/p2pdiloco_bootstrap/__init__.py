"""The network layer: identity, invites, the libp2p host and the peer API.

`membership/` decides who may connect, `libp2p/` makes the connections, `tunnel/` carries them
between homes, and `http/` is the API that peers serve over them. `children.py` watches and ends
child processes. Every peer uses this package. The bootstrap peer itself is in
`p2pdiloco_daemon.owner.bootstrap_peer`.
"""

from p2pdiloco import _torchscript  # noqa: F401 (before any import of hivemind)
