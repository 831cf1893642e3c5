"""Runs a peer at login, through systemd or launchd (docs/how-to/member.md).

job           The service's command, and the interface of a service manager.
launchd       The service as an agent of launchd.
log_files     The supervisor's log and its last note, which `service status` shows.
service_file  Installs and removes the service's file, and never touches another's.
supervisor    Runs a peer for systemd or launchd, and again after each crash.
systemd       The service as a systemd user unit: systemd.service(5), systemd.syntax(7).
"""
