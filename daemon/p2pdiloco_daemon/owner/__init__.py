"""What a run's owner does: drafting the run, testing and signing it, and serving it.

`drafting/` writes a spec, `preflight/` tests and signs it, and `bootstrap_peer/` serves the run.
`start.py` leads from a spec file to a running peer, and `run_file.py` gives each version of that
file its own run.
"""
