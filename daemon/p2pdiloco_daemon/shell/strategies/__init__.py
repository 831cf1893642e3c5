"""The I/O of each strategy. `base` has the interface, and `selection` picks the handlers."""
