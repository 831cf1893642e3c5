"""Runs a node at login, through systemd or launchd (docs/service.md)."""
