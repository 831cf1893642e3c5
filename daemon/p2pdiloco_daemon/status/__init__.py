"""The node's status as page, JSON and metrics. Read in this order:

view       The schema, which `figures` and `metrics` format.
diagnosis  Derives the node's state and sentence from facts.
app        Serves them on loopback.
"""
