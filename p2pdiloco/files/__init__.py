"""Rules for the files that a spec or its data names."""
