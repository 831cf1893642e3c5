"""What `check` and `bootstrap` do before a run is signed: build it, try it, and report."""
