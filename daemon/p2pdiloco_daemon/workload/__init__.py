"""What the kind of a run adds to the processes that take part in it.

A process chooses its workload once, and calls it from then on without asking what the run is.
`member.py` is the workload of a node, `bootstrap.py` that of the bootstrap peer, and `checks.py`
that of the owner's checks. `report.py` is what the first two add to the status.

Each class here is the interface and also the workload of a run that learns from data, which adds
nothing. Their subclasses are in the package `rl`.
"""
