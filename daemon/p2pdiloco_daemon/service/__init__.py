"""Starts a peer at login, through systemd or launchd (see docs/how-to/member.md).

`job.py` defines the service's command, and the interface that `systemd.py` and `launchd.py`
implement. Both managers start `supervisor.py`, which restarts the peer after each crash.
"""
