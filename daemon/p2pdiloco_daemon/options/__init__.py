"""What the typed options of the commands share.

`peer.py` has the base of `JoinOptions` and `BootstrapOptions`, which restores the options of the
last start. `ports.py` and `numbers.py` parse values, from a command line or from saved options.
"""
