"""The disagreement between the members of a virtual swarm."""

import statistics

from benchmarks.harness.model_measures import parameter_disagreement
from benchmarks.harness.virtual_swarm import VirtualSwarm
from p2pdiloco.optim.merge import Vector


class RoundStarts:
    """Measures the distance between the states with which the members begin the same round."""

    def __init__(self) -> None:
        self.distances: dict[int, float] = {}
        """By round, the mean Euclidean distance over all pairs of members."""
        self._seen: dict[int, dict[str, Vector]] = {}

    @property
    def mean_distance(self) -> float:
        return statistics.fmean(self.distances.values())

    def look_at(self, swarm: VirtualSwarm) -> None:
        """Notes the members' states, which have one fragment. Call it several times a round."""
        for name, node in swarm.nodes.items():
            (state,) = node.states
            if state is None or not state.version or state.version in self.distances:
                continue
            starts = self._seen.setdefault(state.version, {})
            starts[name] = state.anchor.copy()
            if len(starts) == len(swarm.nodes):
                self.distances[state.version] = parameter_disagreement(list(starts.values()))
                del self._seen[state.version]
