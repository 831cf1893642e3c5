"""The part of a node's status that comes from its workload."""

from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.facts import Facts


class WorkloadReport:
    """Completes the status that the node's reporter has built."""

    def add_sections(self, status: view.Status, now: float) -> view.Status:
        return status

    def add_facts(self, facts: Facts) -> Facts:
        """Returns the facts for the diagnosis, with those that only the workload knows."""
        return facts
