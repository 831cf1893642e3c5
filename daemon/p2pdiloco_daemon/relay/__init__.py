"""A relay and meeting point for one run, without a model.

app        The composition root of a relay: it waits for its run, and then serves it.
claims     Both ends of the exchange by which a ticket's holder claims a relay.
directory  The relay's files. All calls block.
"""
