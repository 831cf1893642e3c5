"""Runs a node at login, through systemd or launchd (docs/how-to/member.md)."""
