"""Workloads: what a kind of run adds to the processes that take part in it.

A process chooses its workload once, and from then on calls it without asking what kind of run this
is. `member.py` is the workload of a node, `bootstrap.py` is the bootstrap peer's, and `checks.py`
is that of the owner's preflight checks. `report.py` defines what the first two add to the status.

Each class here is both the interface and the workload of a run that learns from data, which adds
nothing. The subclasses are in the package `rl`.
"""
