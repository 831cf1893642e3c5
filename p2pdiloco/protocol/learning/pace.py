"""Says how fast the learners step, and after how many steps a fragment's next round opens.

As in DiLoCo, H is the number of inner steps between two merges of a fragment, and tau the number
that a merge may take. An optimizer's *update* may combine several inner steps.
"""

import statistics
from collections.abc import Iterable

from p2pdiloco.pacing import schedule
from p2pdiloco.planning.adaptive import STEP_MIN_S
from p2pdiloco.planning.scaling import UpdateCost
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Heartbeat


def period_s(node: CoreState) -> float:
    """Returns the time of H inner steps."""
    return node.times.inner_steps * nominal_step_s(node)


def nominal_step_s(node: CoreState) -> float:
    """Returns the step time in which H and tau are counted."""
    return node.plan.pace_s if node.plan else swarm_step_s(node)


def swarm_step_s(node: CoreState) -> float:
    """Returns the median step time of this learner and (a sample of) the other ready ones."""
    heard = node.with_capped_speeds(node.membership.ready(node.now))
    steps = [h.step_s for _, h in heard if h.step_s > 0]
    if node.step_s > 0:
        steps.append(node.step_s)
    return statistics.median_low(steps) if steps else 0.0


def update_s(node: CoreState) -> float:
    """Returns the time that our learner takes for one update."""
    return node.learner.steering.batch_factor * node.step_s


def least_steps(node: CoreState) -> int:
    """Returns the steps per update that suit our learner, or 1 until its cost has been measured."""
    step_s = node.learner.net_step_s.value
    if step_s is None:
        return 1
    cost = UpdateCost(node.learner.overhead_s, step_s)
    members = node.plan.effective_members if node.plan else 1.0
    return node.config.batch_rule.least_steps(cost, members, _run_steps(node, node.step_s))


def fastest_least_steps(node: CoreState, heard: Iterable[Heartbeat]) -> int:
    """Returns the fastest learner's `least_steps`, capped at the most that it could choose."""
    # A step time of 0 means that the learner is not stepping, and a heartbeat sends 0 for a
    # `least_steps` of 1.
    learners = [(node.step_s, least_steps(node)), *((h.step_s, h.least_steps) for h in heard)]
    step_s, steps = min((each for each in learners if each[0]), default=(0.0, 1))
    return min(max(1, steps), node.config.batch_rule.most_steps(_run_steps(node, step_s)))


def _run_steps(node: CoreState, step_s: float) -> float:
    """Returns the steps of this duration that fit into the whole run, by the newest plan."""
    return node.plan.run_s / max(step_s, STEP_MIN_S) if node.plan else 0.0


def window(node: CoreState, register: FragmentProgress) -> schedule.Window:
    """Returns the range of steps in which the next round should open.

    With a plan, the round usually opens one update early, because snapshots are taken between
    updates.
    """
    times = node.times
    p = register.index
    if node.plan and not node.config.makes_up_delays:
        early = node.plan.lead_steps
    else:
        early = offset(node, register)
    return schedule.window(times, p, register.version, early)


def offset(node: CoreState, register: FragmentProgress) -> int:
    """Returns by how many steps the newest merge was behind schedule.

    The next period is shorter by that much. It is 0 unless the run lets busy machines put
    merges off and then makes up for the delay; see `pacing/schedule.py`.
    """
    times = node.config.times
    chain = register.chain
    if chain is None or not node.config.makes_up_delays:
        return 0
    if register.paced[0] != chain.digest:
        offset = 0
        for record in chain.records:
            version = record.version
            period = record.period_steps
            offset = schedule.next_offset(times, register.index, version, offset, period)
        register.paced = (chain.digest, offset)
    return register.paced[1]
