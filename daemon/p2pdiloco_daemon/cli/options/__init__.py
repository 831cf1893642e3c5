"""Options that several commands share. `settings.py` has those that set a key of the spec."""
