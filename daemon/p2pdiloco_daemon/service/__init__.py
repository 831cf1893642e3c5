"""Runs a peer at login, through systemd or launchd (docs/how-to/member.md).

`job.py` has the service's command, and the interface that `systemd.py` and `launchd.py` implement.
Both start `supervisor.py`, which runs the peer again after each crash.
"""
