"""Checks that everything that a node, its machine and its disk keep stays within its bound."""

from p2pdiloco.protocol.backoff import PAUSES_MAX
from p2pdiloco.protocol.signed.lineage import RECORDS_KEPT
from p2pdiloco.protocol.state import REFUSALS_KEPT, ROUNDS_KEPT, CoreState
from p2pdiloco.protocol.state_fetcher import CATCH_UPS_MAX
from p2pdiloco.simulation.disk import SNAPSHOT_EVERY, SNAPSHOTS_KEPT, WRITES_MAX
from p2pdiloco.simulation.machine import INBOX_MAX, Machine
from p2pdiloco.simulation.promises import at_most
from p2pdiloco.simulation.runtime import Runtime

MERGES_KEPT = (SNAPSHOTS_KEPT + 1) * SNAPSHOT_EVERY
"""The most payloads of one fragment on disk. One extra snapshot and its merges may be pinned."""


def out_of_bounds(world: Runtime, machine: Machine, state: CoreState) -> str | None:
    """Describes the first bound that is exceeded, if any."""
    num_open = num_busy = 0
    for register, log in zip(state.registers, machine.disk.fragments, strict=True):
        num_open += register.round is not None
        num_busy += register.busy
        num_records = len(register.chain.records) if register.chain else 0
        if max(num_records, len(log.records)) > RECORDS_KEPT:
            return at_most("records", max(num_records, len(log.records)), RECORDS_KEPT)
        if len(log.merges) > MERGES_KEPT or len(log.snapshots) > SNAPSHOTS_KEPT + 1:
            return f"{len(log.merges)} merges and {len(log.snapshots)} snapshots are on disk"
    open_max = world.swarm.num_fragments if world.swarm.adaptive else world.swarm.overlap_steps
    kept = (
        ("open rounds", num_open, open_max),
        ("merged groups", len(machine.aggregated), num_open),
        ("pending catch-ups", num_busy, 2 * CATCH_UPS_MAX),
        ("rounds remembered", len(state.rounds), ROUNDS_KEPT),
        ("members", len(state.membership.members), len(world.machines) - 1),
        ("strikes", len(state.strikes), PAUSES_MAX),
        ("peers in backoff", len(state.unhelpful), PAUSES_MAX),
        ("refusals", len(state.refusals), REFUSALS_KEPT + 1),
        ("outer gradients", len(machine.shelf), len(machine.replica)),
        ("rounds with outer gradients", len(machine.pulled), num_open),
        ("merges not committed", len(machine.merged), num_open),
        ("messages in the inbox", machine.messages_waiting, INBOX_MAX),
        ("writes that wait", machine.disk.waiting, WRITES_MAX),
    )
    for what, count, most in kept:
        if count > most:
            return at_most(what, count, most)
    return None
