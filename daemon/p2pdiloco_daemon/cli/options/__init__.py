"""The command-line options that several commands share, and the parsers of their values.

`draft_flags.py` has the flags that describe a run, and `settings.py` those that each set one key of
the spec. `kept_options.py` restores the options of a peer's last start.
"""
