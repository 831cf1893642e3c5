"""A member that sends heartbeats but answers no invitation costs no synchronizer its turn."""

from collections import Counter
from dataclasses import replace

import pytest
from cases import exhaustive
from simulated_swarms import SWARMS

from p2pdiloco.protocol.signed.orders import Finish
from p2pdiloco.protocol.wire import ContributionReady, Message, RoundDeclined
from p2pdiloco.simulation.machine import Conduct
from p2pdiloco.simulation.world import World


def without_answers(message: Message) -> Message:
    """Turns an answer into one that belongs to no open round."""
    if isinstance(message, ContributionReady | RoundDeclined):
        return replace(message, round=replace(message.round, attempt=message.round.attempt + 1))
    return message


@pytest.mark.parametrize("silent", [0, exhaustive(1), exhaustive(2)])
@pytest.mark.parametrize(("kind", "step_s"), [("scaled", 0.5), ("fixed", 0.5), ("diloco", 0.25)])
def test_a_round_that_waits_for_everybody_is_merged_at_its_deadline(
    kind: str, step_s: float, silent: int
) -> None:
    """The last rounds of any run wait for everybody, and in DiLoCo all rounds do."""
    notes: list[str] = []
    world = World(1, replace(SWARMS[kind], num_machines=3), lambda *noted: notes.append(noted[2]))
    machines = list(world.machines.values())
    for machine in machines:
        machine.learner.step_s = step_s
    world.start_all()
    world.run(until=20.0)
    machines[silent].conduct = Conduct(rewrite=without_answers)
    world.run(until=50.0)
    world.owner.issue(Finish())
    world.run(until=130.0)
    assert not [note for note in notes if "passed over" in note]
    last_merges = Counter(record.fragment for record in world.records.values() if record.is_final)
    assert set(last_merges.values()) == {1}
