"""A member's node: startup, standby and status. Read in this order:

standby  Serves the page and waits out a pause, then imports torch.
app      Builds the parts in dependency order; `assembly` has those that the first peer shares.
status   Builds the status, from the `reporter` of a running core.
"""
