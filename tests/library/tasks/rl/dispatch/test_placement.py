"""The dispatcher of a step: what it does at each event."""

from collections import Counter
from dataclasses import replace

import pytest
from placement_builders import (
    ALICE,
    ANSWER,
    BOB,
    CAROL,
    PROMPT,
    after,
    dispatcher,
    ended,
    finished,
    held,
    load,
    places,
    ready,
    report,
    step,
    turn,
)

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.placement import (
    COLLECT_S,
    INSTALL_WAIT_S_MIN,
    TRIES_MAX,
    Placement,
    Rules,
)
from p2pdiloco.tasks.rl.dispatch.trajectories import TrajectoryStage
from p2pdiloco.tasks.rl.dispatch.turns import (
    Event,
    GiveUp,
    Held,
    Holding,
    Place,
    Step,
    TimePassed,
    TurnFailed,
    TurnReady,
    Withdraw,
    WorkerInstalling,
    WorkerLost,
)

WAR = Rules(form="war")


def test_a_trajectory_is_placed_turn_by_turn_to_its_end() -> None:
    placement, actions = dispatcher()
    assert actions == [Place(ALICE, turn(0, 0))]
    assert after(placement, finished(ALICE, 0, 0)) == []
    assert after(placement, ready(0, 1)) == [Place(ALICE, turn(0, 1))]
    assert after(placement, finished(ALICE, 0, 1), ended(0, 1)) == []
    assert placement.is_done
    assert placement.deadline is None


def test_nothing_is_placed_while_nobody_is_there() -> None:
    placement = Placement(step(), Rules(), 0.0, ask=[])
    assert placement.handle(TimePassed(), 1.0) == []
    assert after(placement, report(BOB)) == [Place(BOB, turn(0))]


def test_events_of_another_step_or_an_unknown_trajectory_are_ignored() -> None:
    placement, _ = dispatcher()
    other, _ = dispatcher(step(number=8))
    assert after(placement, ended(5, 0)) == []
    assert after(other, ended(0, 0), finished(ALICE, 0)) == []
    assert not other.is_done


def test_under_low_load_the_replica_with_fewest_requests_is_taken() -> None:
    _, actions = dispatcher(step(4, 1), WAR, workers=[])
    placement = Placement(step(4, 1), WAR, 0.0, ask=[ALICE, BOB])
    after(placement, report(ALICE), now=0.0)
    actions = after(placement, report(BOB), now=0.0)
    assert places(actions) == {0: ALICE, 1: BOB, 2: ALICE, 3: BOB}


def test_under_low_load_a_trajectory_stays_where_it_began() -> None:
    placement, _ = dispatcher(step(2, 1), WAR)
    after(placement, report(BOB))
    assert after(placement, finished(ALICE, 0), ready(0, 1)) == [Place(ALICE, turn(0, 1))]


def test_a_full_replica_gets_no_more_than_its_rows() -> None:
    placement, actions = dispatcher(step(6, 1))
    assert len(actions) == 4
    assert places(after(placement, finished(ALICE, 0), ended(0, 0))) == {4: ALICE}


def test_while_all_replicas_are_full_the_dispatcher_sleeps() -> None:
    placement = Placement(step(10, 1), WAR, 0.0, ask=[])
    after(placement, report(ALICE, load(rows=2)), now=0.0)
    for now in (0.5, 1.0, 1.5):
        after(placement, TimePassed(), now=now)
        assert placement.deadline is not None and placement.deadline > now


@pytest.mark.parametrize(
    "claimed", [Held(turn(0, 1), Holding.READY, 0), held(0, 99, Holding.READY)]
)
def test_a_report_of_what_cannot_be_is_ignored(claimed: Held) -> None:
    placement, _ = dispatcher(step())
    before = placement.trajectories[0].turn
    after(placement, report(ALICE, load(held=[claimed])))
    assert placement.trajectories[0].turn == before


def test_what_acts_keeps_its_place_in_the_window() -> None:
    placement, _ = dispatcher(step(6, 1))
    assert after(placement, finished(ALICE, 0)) == []


def test_a_cache_that_is_full_takes_no_new_trajectory() -> None:
    placement = Placement(step(4, 1), Rules(), 0.0, ask=[])
    assert len(after(placement, report(ALICE, load(cache=500)))) == 2


def test_a_trajectory_too_long_for_the_cache_still_runs_alone() -> None:
    placement = Placement(step(2, 1), Rules(), 0.0, ask=[])
    assert len(after(placement, report(ALICE, load(cache=50)))) == 1


def test_a_trajectory_begins_where_its_group_s_prompt_is_cached() -> None:
    placement = Placement(step(2, 2), Rules(), 0.0, ask=[ALICE, BOB])
    after(placement, report(ALICE, load(held=[held(0, 0, Holding.ACTING)])))
    at_bob = [held(2, 0, Holding.ACTING)]
    assert places(after(placement, report(BOB, load(held=at_bob)))) == {1: ALICE, 3: BOB}


def test_a_slow_replica_is_left_idle_if_the_fast_one_ends_sooner() -> None:
    placement = Placement(step(1, 5), Rules(), 0.0, ask=[ALICE, BOB])
    after(placement, report(ALICE, load(speed=100.0)))
    placed = places(after(placement, report(BOB, load(speed=0.01))))
    assert placed == dict.fromkeys(range(4), ALICE)


def test_a_trajectory_moves_to_where_it_ends_clearly_sooner_between_two_turns() -> None:
    placement, _ = dispatcher()
    assert after(placement, report(BOB, load(speed=100.0))) == []
    assert after(placement, finished(ALICE, 0)) == []
    assert after(placement, ready(0, 1)) == [Place(BOB, turn(0, 1))]


def on_two_cpus(speed_of_bob: float) -> tuple[Placement, dict[int, PeerId]]:
    """Begins four trajectories on two workers whose passes slow down with the batch."""
    pass_s = ((1, 0.13), (2, 0.2), (4, 0.24))
    alice = replace(load(), token_s=pass_s)
    bob = replace(load(), token_s=tuple((batch, s / speed_of_bob) for batch, s in pass_s))
    placement = Placement(step(1, 4), Rules(), 0.0, ask=[ALICE, BOB])
    return placement, places(after(placement, report(ALICE, alice), report(BOB, bob), now=0.0))


@pytest.mark.parametrize(
    ("speed", "num_at_bob"), [(0.4, 0), (0.85, 2), (1.0, 2), (1.2, 2), (1.5, 3), (2.5, 4)]
)
def test_workers_get_equal_shares_unless_one_is_clearly_faster(
    speed: float, num_at_bob: int
) -> None:
    _, workers = on_two_cpus(speed)
    assert Counter(workers.values())[BOB] == num_at_bob


def test_a_worker_whose_turns_have_just_ended_together_does_not_look_idle() -> None:
    placement, workers = on_two_cpus(1.0)
    after(placement, *(finished(worker, index) for index, worker in workers.items()), now=20.0)
    by_worker = sorted(workers, key=workers.__getitem__)
    assert places(after(placement, *(ready(index, 1) for index in by_worker), now=20.0)) == workers


def test_a_worker_whose_trajectories_have_ended_takes_one_of_the_others() -> None:
    placement, workers = on_two_cpus(1.0)
    after(placement, *(finished(worker, index) for index, worker in workers.items()), now=20.0)
    events = [ended(i, 0) if worker == BOB else ready(i, 1) for i, worker in workers.items()]
    events.sort(key=lambda event: isinstance(event, TurnReady))
    assert sorted(places(after(placement, *events, now=20.0)).values()) == [ALICE, BOB]


def test_a_turn_that_waits_at_a_full_home_is_taken_by_another() -> None:
    placement = Placement(step(1, 2), Rules(), 0.0, ask=[])
    waits = load(rows=1, held=[held(0, 1, Holding.GENERATING), held(1, 1, Holding.READY)])
    assert after(placement, report(ALICE, waits)) == []
    assert after(placement, report(BOB, load(rows=1))) == [Place(BOB, turn(1, 1))]


def test_a_turn_stays_at_home_if_its_history_is_dear_to_compute() -> None:
    placement, _ = dispatcher(step(2, 1), workers=[ALICE])
    after(placement, report(BOB, load(speed=1.05)))
    after(placement, finished(ALICE, 0))
    assert after(placement, ready(0, 1)) == [Place(ALICE, turn(0, 1))]


def test_a_lost_worker_s_turns_are_placed_again() -> None:
    placement, _ = dispatcher(step(1, 2))
    after(placement, finished(ALICE, 0))
    assert after(placement, WorkerLost(ALICE, "silent")) == []
    assert after(placement, report(BOB)) == [Place(BOB, turn(0)), Place(BOB, turn(1))]


def test_a_failed_turn_is_tried_again_but_not_for_ever() -> None:
    placement, _ = dispatcher()
    failed = TurnFailed(ALICE, turn(0), "out of memory")
    for _ in range(TRIES_MAX - 1):
        assert after(placement, failed) == [Place(ALICE, turn(0))]
    [given_up] = after(placement, failed)
    assert given_up == GiveUp(0, "turn 0 failed 4 times: out of memory")
    assert placement.is_done


def test_tries_are_counted_for_each_turn_apart() -> None:
    placement, _ = dispatcher()
    for number in range(3):
        for _ in range(TRIES_MAX - 1):
            after(placement, TurnFailed(ALICE, turn(0, number), "busy"))
        after(placement, finished(ALICE, 0, number), ready(0, number + 1))
    assert not placement.is_done


def test_a_turn_that_takes_too_long_is_withdrawn_and_placed_again() -> None:
    placement, _ = dispatcher()
    deadline = placement.deadline
    assert deadline is not None
    assert placement.handle(TimePassed(), deadline - 0.1) == []
    withdraw, place = placement.handle(TimePassed(), deadline)
    reason = f"generating for {deadline:.0f} s"
    assert withdraw == Withdraw(ALICE, turn(0), reason, is_overdue=True)
    assert place == Place(ALICE, turn(0))


def test_a_slow_worker_has_the_time_for_the_longest_answer() -> None:
    token_s, num_tokens = 0.2, 1000
    placement = Placement(step(), Rules(answer_tokens_max=num_tokens), 0.0)
    placement.handle(report(ALICE, load(speed=0.01 / token_s)), 0.0)
    assert placement.handle(TimePassed(), 1.5 * num_tokens * token_s) == []


def test_an_environment_that_hangs_costs_one_turn() -> None:
    placement, _ = dispatcher(rules=Rules(act_s_max=9.0))
    after(placement, finished(ALICE, 0), now=1.0)
    assert placement.deadline == 10.0
    assert placement.handle(TimePassed(), 10.0) == [
        Withdraw(ALICE, turn(0), "acting for 9 s", is_overdue=True),
        Place(ALICE, turn(0)),
    ]


def test_an_answer_that_comes_after_its_withdrawal_still_counts() -> None:
    placement, _ = dispatcher()
    after(placement, WorkerLost(ALICE, "silent"))
    after(placement, report(BOB))
    assert after(placement, finished(ALICE, 0)) == [
        Withdraw(BOB, turn(0), "another worker is further")
    ]
    assert after(placement, finished(BOB, 0)) == []
    assert placement.trajectories[0].worker == ALICE


def test_news_that_comes_twice_changes_nothing() -> None:
    placement, _ = dispatcher(step(2, 1))
    once: list[Event] = [finished(ALICE, 0), ready(0, 1), finished(ALICE, 0, 1), ended(0, 1)]
    after(placement, *once)
    assert after(placement, *once, ended(0, 1), ready(0, 2)) == []
    assert placement.trajectories[0].stage is TrajectoryStage.ENDED
    assert placement.trajectories[0].turn == 1


def test_a_trajectory_beyond_its_turns_is_given_up() -> None:
    placement, _ = dispatcher(rules=Rules(turns_max=1))
    after(placement, finished(ALICE, 0))
    assert after(placement, ready(0, 1)) == [GiveUp(0, "more than 1 turns")]


def test_a_trajectory_beyond_its_tokens_is_given_up() -> None:
    placement, _ = dispatcher(rules=Rules(tokens_max=PROMPT + ANSWER))
    after(placement, finished(ALICE, 0))
    assert after(placement, ready(0, 1)) == [GiveUp(0, "130 tokens; at most 120 are allowed")]


def test_when_the_step_s_time_is_up_everything_open_is_given_up() -> None:
    placement, _ = dispatcher(step(2, 1), Rules(step_s_max=50.0))
    after(placement, finished(ALICE, 0), ended(0, 0))
    assert placement.deadline == 50.0
    reason = "the step's time is up"
    assert placement.handle(TimePassed(), 50.0) == [
        Withdraw(ALICE, turn(1), reason),
        GiveUp(1, reason),
    ]
    assert placement.is_done


def test_who_takes_over_waits_for_the_workers_reports() -> None:
    placement = Placement(step(2, 1), Rules(), 0.0, ask=[ALICE, BOB])
    assert after(placement, report(ALICE)) == []
    assert placement.deadline == COLLECT_S
    assert places(placement.handle(TimePassed(), COLLECT_S)) == {0: ALICE, 1: ALICE}


def test_who_takes_over_goes_on_from_what_is_held() -> None:
    placement = Placement(step(1, 5), Rules(), 0.0, ask=[ALICE, BOB])
    at_alice = [
        held(0, 3, Holding.GENERATING),
        held(1, 2, Holding.READY),
        held(2, 1, Holding.ACTING),
    ]
    assert after(placement, report(ALICE, load(held=at_alice))) == []
    at_bob = [held(3, 4, Holding.ENDED), held(1, 1, Holding.ACTING)]
    actions = after(placement, report(BOB, load(held=at_bob)))
    assert Withdraw(BOB, turn(1, 1), "the trajectory continued elsewhere") in actions
    assert {a.turn for a in actions if isinstance(a, Place)} == {turn(1, 2), turn(4, 0)}
    assert [t.stage.value for t in placement.trajectories] == [
        "generating",
        "generating",
        "acting",
        "ended",
        "generating",
    ]
    assert after(placement, finished(ALICE, 0, 3), ended(0, 3)) == []
    assert placement.trajectories[0].stage is TrajectoryStage.ENDED


def test_a_report_makes_up_for_a_message_that_was_lost() -> None:
    placement, _ = dispatcher()
    is_ready = load(held=[held(0, 1, Holding.READY)])
    assert after(placement, report(ALICE, is_ready)) == [Place(ALICE, turn(0, 1))]


def test_a_report_that_is_older_than_what_is_known_does_no_harm() -> None:
    placement, _ = dispatcher()
    after(placement, finished(ALICE, 0), ready(0, 1))
    stale = load(held=[held(0, 0, Holding.GENERATING)])
    assert after(placement, report(ALICE, stale)) == []


def test_a_worker_that_was_lost_may_come_back() -> None:
    placement, _ = dispatcher()
    after(placement, WorkerLost(ALICE, "silent"), report(CAROL), WorkerLost(CAROL, "left"))
    assert after(placement, report(ALICE)) == [Place(ALICE, turn(0))]


def test_an_overdue_turn_goes_before_one_that_is_cached_better() -> None:
    for wait_s_max, chosen in ((100.0, 1), (5.0, 0)):
        placement = Placement(step(1, 3), Rules(wait_s_max=wait_s_max), 0.0, ask=[])
        busy = [held(2, 0, Holding.GENERATING), held(1, 2, Holding.ACTING)]
        after(placement, report(ALICE, load(rows=1, held=busy)), ready(0, 1), now=0.0)
        after(placement, ready(1, 3), now=9.0)
        placed = places(after(placement, finished(ALICE, 2), ended(2, 0), now=9.0))
        assert placed == {chosen: ALICE}


def test_a_prompt_that_leaves_no_room_for_an_answer_is_given_up_at_once() -> None:
    too_long = Step(number=7, prompt_tokens=(PROMPT, 500), group_size=1)
    placement, actions = dispatcher(too_long, Rules(tokens_max=500))
    assert actions == [Place(ALICE, turn(0))]
    after(placement, finished(ALICE, 0), ended(0, 0))
    assert placement.is_done


@pytest.mark.parametrize(("observed", "num_begun"), [(10, 3), (200, 1), (400, 0)])
def test_a_trajectory_begins_only_if_all_have_room_to_grow(observed: int, num_begun: int) -> None:
    placement = Placement(step(1, 4), Rules(), 0.0, ask=[])
    after(placement, report(ALICE, load(cache=110)), finished(ALICE, 0))
    grown = TurnReady(turn(0, 1), PROMPT + ANSWER + observed)
    assert after(placement, grown) == [Place(ALICE, turn(0, 1))]
    assert len(after(placement, report(ALICE, load(cache=1600)))) == num_begun


def test_a_trajectory_goes_on_at_home_without_room_to_grow() -> None:
    placement = Placement(step(1, 2), Rules(), 0.0, ask=[])
    after(placement, report(ALICE, load(cache=800)), finished(ALICE, 0))
    assert after(placement, TurnReady(turn(0, 1), 500)) == [Place(ALICE, turn(0, 1))]


def with_installing(*late: PeerId) -> Placement:
    """Returns a placement of six turns, of which Alice has begun her share at time 0."""
    placement = Placement(step(6, 1), Rules(), 0.0, ask=[ALICE, *late])
    installing = [WorkerInstalling(worker, load(rows=8), 0.01) for worker in late]
    begun = places(after(placement, report(ALICE, load(rows=8)), *installing, now=0.0))
    assert list(begun.values()) == [ALICE] * (6 // (1 + len(late)))
    return placement


def test_reserved_turns_are_sent_once_when_their_worker_has_the_weights() -> None:
    placement = with_installing(BOB)
    assert placement.waits_for_install(BOB)
    assert list(places(after(placement, report(BOB))).values()) == [BOB] * 3
    assert not placement.waits_for_install(BOB)
    assert after(placement, report(BOB), TimePassed(), now=2 * INSTALL_WAIT_S_MIN) == []


def test_reservations_end_together_and_cost_no_try() -> None:
    placement = with_installing(*(PeerId(f"late {number}") for number in range(TRIES_MAX + 1)))
    assert placement.deadline == INSTALL_WAIT_S_MIN
    actions = placement.handle(TimePassed(), INSTALL_WAIT_S_MIN)
    assert list(places(actions).values()) == [ALICE] * 5
    assert [trajectory.tries for trajectory in placement.trajectories] == [1] * 6


def test_a_worker_cannot_renew_its_reservation() -> None:
    placement = with_installing(BOB)
    after(placement, WorkerLost(BOB, "silent"), WorkerInstalling(BOB, load(speed=100.0), 0.01))
    assert not placement.waits_for_install(BOB)
    assert {trajectory.worker for trajectory in placement.trajectories} == {ALICE}


@pytest.mark.parametrize(("rollouts_s", "wait_s"), [(1.0, 2.0), (100.0, 15.0), (3600.0, 30.0)])
def test_the_wait_for_an_install_follows_the_last_step_within_bounds(
    rollouts_s: float, wait_s: float
) -> None:
    assert Rules().after_step_of(rollouts_s).install_wait_s == pytest.approx(wait_s)
