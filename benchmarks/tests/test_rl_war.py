"""The benchmark of drafts and placement compares like with like."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from unittest.mock import patch

import pytest
from tiny_checkpoint import write_checkpoint

from benchmarks.rl import war
from benchmarks.rl.arms import ARMS, BASELINE, Arm, Schedule, repeat_tasks_within_blocks
from benchmarks.rl.war_workloads import WORKLOADS, ToolResults, Workload
from p2pdiloco.tasks.rl.assignment import SHARED, StepTasks


def figures(arm: str, generated: list[int], seconds: float = 10.0) -> war.StepFigures:
    return war.StepFigures(
        arm=arm,
        rollouts_s=seconds,
        generated=generated,
        cpu_s=[seconds],
        drafted=0,
        reused=0,
        prompted=100,
        sequence_passes=100,
    )


EVEN = [figures(arm.name, [50, 50]) for arm in ARMS]


@pytest.mark.parametrize("wanted", [ARMS, (BASELINE, ARMS[-1])])
def test_each_arm_has_each_place_of_a_block_once_and_follows_each_other_arm_once(
    wanted: tuple[Arm, ...],
) -> None:
    size = len(wanted)
    arm_of = Schedule(size).arm_of
    blocks = [[arm_of(size * block + place) for place in range(size)] for block in range(size)]
    for arms in (*blocks, *zip(*blocks, strict=True)):
        assert set(arms) == set(wanted)
    assert set(Counter(pair for block in blocks for pair in pairwise(block)).values()) == {1}


@pytest.mark.parametrize("num_calls", [1, 2])
def test_the_steps_of_a_block_share_their_tasks_and_no_two_blocks_do(num_calls: int) -> None:
    def task_and_noise(step: int) -> tuple[int, int, str]:
        tasks = StepTasks("seed 0", step, SHARED, num_groups=1, group_size=4)
        return tasks.environment_seed(0), tasks.noise_seed(), tasks.noise_name(0)

    try:
        for _ in range(num_calls):
            repeat_tasks_within_blocks(Schedule(4))
        blocks = [
            {task_and_noise(4 * block + place) for place in range(4)}
            for block in range(war.NUM_BLOCKS)
        ]
    finally:
        patch.stopall()
        repeat_tasks_within_blocks.cache_clear()
    assert all(len(block) == 1 for block in blocks)
    assert len(set().union(*blocks)) == war.NUM_BLOCKS


@pytest.mark.parametrize("generated", [[100], [39, 61]])
def test_an_arm_is_unfair_if_one_worker_has_over_60_percent(generated: list[int]) -> None:
    war.require_fair(EVEN)
    with pytest.raises(AssertionError, match="of the arm 'neither'"):
        war.require_fair([figures("neither", generated), *EVEN[1:]])


def test_workers_that_take_whole_steps_in_turns_are_unfair() -> None:
    steps = [figures("both", [90, 10]), figures("both", [10, 90])]
    assert war.busier_share(steps, ARMS[-1]) == 0.9


def test_a_gain_is_that_of_the_throughput() -> None:
    steps = [*EVEN[:-1], replace(EVEN[-1], generated=[40, 40], rollouts_s=5.0)]
    assert "| low | both | 1.60 | 1.60 | 0.80 | 50% |" in war.report({"low": steps})


def test_the_report_has_the_hit_rate_and_the_tokens_per_pass() -> None:
    counted = replace(EVEN[-1], reused=300, prompted=400, sequence_passes=40)
    report = war.report({"agent": [EVEN[0], counted]})
    assert "| 50% | 0.75 | 2.50 |" in report
    assert "| 50% | 0.00 | 1.00 |" in report


def test_a_resumed_swarm_continues_the_schedule() -> None:
    whole = Schedule(2)
    resumed = Schedule(2, first_block=1)
    for step in range(4):
        assert resumed.block_of(step) == whole.block_of(step + 2)
        assert resumed.arm_of(step) == whole.arm_of(step + 2)


def test_a_stored_block_outlasts_an_interruption_and_is_not_repeated(tmp_path: Path) -> None:
    asked = []

    def measure(_workload: Workload, blocks: range) -> Iterator[list[war.StepFigures]]:
        asked.append(blocks)
        yield [EVEN[0], EVEN[-1]]
        if len(blocks) > 1:
            raise InterruptedError

    arguments = (tmp_path / "result", "tools", WORKLOADS["tools"], 2)
    with patch.object(war, "measure", measure):
        with pytest.raises(InterruptedError):
            war.add_blocks(*arguments)
        assert len(war.add_blocks(*arguments)) == 4
        assert len(war.add_blocks(*arguments)) == 4
    assert asked == [range(2), range(1, 2)]


@pytest.mark.loopback
@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.timeout(1200)
def test_two_real_daemons_generate_the_same_tokens_in_all_arms(tmp_path: Path) -> None:
    workload = ToolResults(
        prompt_tokens=(20, 30),
        result_tokens=(10, 20),
        model=str(write_checkpoint(tmp_path / "model")),
        num_turns=2,
        answer_tokens_max=16,
        sequence_length=256,
    )
    [steps] = war.measure(workload, range(1))
    arm_of = Schedule(workload.num_arms).arm_of
    assert len({sum(step.generated) for step in steps}) == 1
    assert all(len(step.generated) == 2 for step in steps)
    assert not any(step.drafted for number, step in enumerate(steps) if not arm_of(number).drafts)
