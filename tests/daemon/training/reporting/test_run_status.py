"""What a member and the bootstrap peer say about the whole run."""

import random
from dataclasses import replace
from types import SimpleNamespace as Stub
from typing import Any

import pytest
from protocol_builders import (
    BOOT,
    RUN,
    A,
    B,
    C,
    D,
    FakeSigner,
    Script,
    make_chain,
    make_config,
    make_node,
    make_records,
)

from p2pdiloco.node import Node
from p2pdiloco.planning.adaptive import Payloads
from p2pdiloco.protocol import events
from p2pdiloco.protocol.end_stages import EndStage
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import Amendment, Finish, OrderLog, Revocation
from p2pdiloco.protocol.suspicion import Suspicion
from p2pdiloco.protocol.wire import Speed
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.cli.status import brief, summary
from p2pdiloco_daemon.member.stage_reports import report_of
from p2pdiloco_daemon.status import view, whole_run
from p2pdiloco_daemon.status.metrics import metrics_text
from p2pdiloco_daemon.status.progress_line import bar_of
from p2pdiloco_daemon.status.stages import MemberStage
from p2pdiloco_daemon.system.loop_lag import LagMonitor
from p2pdiloco_daemon.system.processes.watchdog import Activity
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.supervision.report import LearnerReport
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport
from p2pdiloco_daemon.training.reporting.reporter import WorkloadReport
from tests.daemon.status.test_merge_watch import watched as merged_for
from tests.daemon.status.test_view import samples
from tests.daemon.training.reporting.test_status import FakeNetwork, Shown


class Reported(Script):
    """The core of A, at version 5 and 1,000 tokens of a robust run, and its reporter."""

    def __init__(self, saved: Any = None, **changes: Any) -> None:
        config = make_config(**changes)
        chains = [make_chain(make_records(5, fragment=p), p) for p in range(2)]
        self.log = OrderLog(RUN, RUN, BOOT, FakeSigner(A).verify)
        super().__init__(
            Node(config, FakeSigner(A), random.Random(1), 0.0, chains, saved, orders=self.log)
        )
        replica = Stub(state=lambda _: None, fragments=[Stub(size=1)] * 2)
        self.network = FakeNetwork(lambda: None)
        self.reporter = Shown(
            spec=RunSpec(name="first"),
            shell=Stub(
                node=self.node,
                storage=Stub(
                    replica=replica,
                    disk=Stub(
                        saved_at=None, error=None, failure=None, keeps_budget=True, write_limit=None
                    ),
                    bytes_on_disk=0,
                    member_names={},
                    log=Stub(num_unsaved=0),
                ),
                notes=[],
                first_merge_at=None,
                strategy=Stub(disagreement=lambda: None),
            ),
            lag=LagMonitor(),
            now=lambda: self.now,
            export_command="p2pdiloco export",
            learner=LearnerReport(state=view.LearnerState.TRAINING) if config.has_learner else None,
        ).attach(self.network)
        self.node.state.learner_alive = config.has_learner

    def order(self, body: Amendment | Finish | Revocation) -> None:
        self.log.issue(body, 1_700_000_000, FakeSigner(BOOT).sign)
        self.do(events.Woke())

    def text(self) -> str:
        return "\n".join(summary(self.reporter.status().to_json()))

    def metrics(self) -> dict[str, float]:
        return samples(metrics_text(self.reporter.status()))


def bootstrap_peer(name: str = "someone", losses: tuple[view.CurvePoint, ...] = ()) -> Reported:
    """Every text that others choose is `name`. With `losses`, the node trains too."""
    run = Reported(is_owner=True, has_learner=bool(losses), end_tokens=4000)
    run.beat(B, C, name=name)
    curve = [(0, 4.0), (600, 2.0), (1000, 2.5)]
    account = whole_run.Account(peer=B, name=name, invite_name=name, tokens_merged=500)
    run.reporter.owner_view = Stub(
        evaluation=lambda: whole_run.Evaluation(
            loss=2.5, best_loss=2, best_tokens=600, curve=curve
        ),
        accounts=lambda: [account],
        refused_newcomers=tuple,
        saved_model=lambda: None,
        training_curve=lambda: losses,
        workload=WorkloadReport(),
        invite_name_of=lambda _: name,
    )
    run.network.refusals, run.network.addresses = lambda: {name: 3}, lambda: [name]
    run.network.join_command = lambda: (f"p2pdiloco join INVITE --via {name}", name)
    return run


def test_each_address_has_its_row_beside_the_line_for_newcomers() -> None:
    run = bootstrap_peer()
    run.network.addresses = lambda: ["a", "b"]
    assert "join --via    a\njoin --via    b\nfor newcomers p2pdiloco join" in run.text()


def test_a_run_that_has_passed_its_end_is_not_more_than_done() -> None:
    assert "100 %, 1,000 tokens merged" in Reported(end_tokens=990).text()


def test_the_time_left_is_given_only_while_it_is_known() -> None:
    run = Reported(end_tokens=4000)
    assert "25 %, 1,000 of 4,000 tokens merged; time left is unknown until" in run.text()
    run.beat(B, speed=Speed(100.0, is_rough=True))
    assert "until the members' speed is measured" in run.text()
    run.reporter._merges, run.now = merged_for(50), 50
    run.beat(B, speed=Speed(100.0, is_rough=False), tokens_per_s=7.0)
    assert "about 30 s left to train, at 100 tokens/s" in run.text()
    assert run.metrics()["run_left_seconds"] == 30
    run.order(Amendment(end_tokens=12_900))
    assert "7.7 %, 1,000 of 12,900 tokens merged; about 2 min left" in run.text()
    run.now = 500
    run.beat(B)
    assert "merges have stalled" in run.text() and "run_left_seconds" not in run.metrics()
    run.order(Amendment(end_tokens=0))
    assert "1,000 tokens merged; no end is set" in run.text()


def test_the_end_says_what_it_waits_for_and_then_how_to_export() -> None:
    run = Reported(end_tokens=4000)
    run.order(Finish())
    assert run.text().startswith(f"The run is ending: {run.node.ending.explanation}.")
    assert "ended by the owner" in run.text() and "export" not in run.text()
    run.node.state.end.stage = EndStage.FINISHED
    assert run.metrics()['state{state="finished"}'] and "p2pdiloco export" in run.text()
    assert "To get the final model" in run.text()
    run.node.state.end.agreed = [head.digest for head in run.node.state.heads]
    assert "To get the final model" not in run.text()


def test_the_command_shows_the_synchronizer_by_name() -> None:
    run = Reported()
    run.beat(B, name="kitchen")
    led_by_b = replace(run.reporter.status(), synchronizer=view.Synchronizer(peer=B, is_self=False))
    assert "synchronizer  kitchen (bert) (term " in "\n".join(summary(led_by_b.to_json()))
    unlisted = replace(led_by_b, members=[])
    assert "synchronizer  bert (term " in "\n".join(summary(unlisted.to_json()))


def test_the_command_has_a_line_on_pacing_only_in_a_paced_run() -> None:
    assert "pacing" not in Reported().text()
    times = replace(make_node().state.config.times, slack_steps=4)
    paced = Reported(times=times, pacing="calibrated")
    assert "\npacing        calibrated: sync of fragment " in paced.text()


def test_a_node_that_only_serves_does_not_claim_that_nothing_was_merged() -> None:
    run = Reported(end_tokens=4000)
    run.order(Finish())
    assert "\nmerges              10 " in run.text()
    run.reporter.learner = None
    assert "\nmerges  " not in run.text() and "none yet" not in run.text()
    assert "1,000 of 4,000 tokens merged" in run.text()


def test_a_serving_node_names_an_awaited_member_that_it_has_not_heard_since_its_restart() -> None:
    peer = PeerId("3fKq9xZa")
    run = Reported(end_tokens=4000)
    run.reporter.learner = None
    run.reporter.storage.member_names = {peer: "kitchen"}
    run.do(events.PeersFound((peer,)))
    run.order(Finish())
    run.wait(5.0)
    run.reporter.measure()
    assert "kitchen (3fKq9xZa)" in run.reporter.status().sentence


def watched(run: Reported, seconds: int, *peers: Any, **heartbeat: Any) -> str:
    """The status after so long among `peers`, which make a step of 100 tokens per second."""
    for _ in range(seconds):
        run.now += 1
        run.beat(*peers, heads=run.node.state.heads, **heartbeat)
        run.do(events.Woke())
        run.reporter.measure()
    return run.text()


def test_a_short_run_is_told_until_it_is_made_longer() -> None:
    run = Reported(end_tokens=13_000, is_owner=True, has_learner=False)
    slow = {"step_s": 16.0, "tokens_per_s": 6.25}
    assert "unlikely" not in watched(run, 40, B, **slow)
    assert "unlikely" not in watched(run, 20, B, C, **slow)
    told = watched(run, 20, B, C, **slow)
    assert "has about 10 merges of the whole model" in told
    assert "could make the run longer, use faster" in told
    assert run.metrics()['cause{cause="little_gain"}'] == 1
    run.order(Amendment(end_tokens=10**6))
    assert "unlikely" not in watched(run, 40, B, C)


def test_a_friend_is_not_told_what_only_the_owner_can_change() -> None:
    run = Reported(end_tokens=13_000)
    assert "unlikely" not in watched(run, 60, B, C, step_s=16.0, tokens_per_s=6.25)


def test_rough_speeds_give_no_verdict() -> None:
    run = Reported(end_tokens=13_000, is_owner=True)
    assert "unlikely" not in watched(run, 60, B, C, step_s=16.0, speed=Speed(6.25, is_rough=True))
    assert "unlikely" in watched(run, 60, B, C, step_s=16.0, speed=Speed(6.25, is_rough=False))


@pytest.mark.parametrize(
    ("end_tokens", "uplink_mb_s", "is_told"),
    [(10**6, 0.01, True), (10**6, 1.0, False), (10**6, 0.0, False), (None, 0.01, False)],
    ids=["slow", "fast", "not measured", "no end"],
)
def test_slow_links_are_told(end_tokens: int | None, uplink_mb_s: float, is_told: bool) -> None:
    payloads = Payloads(num_values=10**7, density=None)
    run = Reported(end_tokens=end_tokens, adaptive=payloads, is_owner=True)
    run.reporter.storage.replica.fragments = [Stub(size=5 * 10**6)] * 2
    assert ("40 bits of uplink" in watched(run, 40, B, C, uplink_mb_s=uplink_mb_s)) == is_told
    assert run.metrics()['cause{cause="little_gain"}'] == is_told


def test_the_plan_shows_only_the_factors_that_the_run_has() -> None:
    payloads = Payloads(num_values=2, density=None)
    plain = Reported(adaptive=payloads, end_tokens=1250)
    assert "steps per merge" in watched(plain, 2, B) and "factor" not in plain.text()
    scaled = Reported(adaptive=payloads, end_tokens=2000, autoscales=True, decays=True)
    assert "rate after decay    62.5 %" in watched(scaled, 2, B)
    assert scaled.metrics()["plan_batch_factor"] == 1 and scaled.metrics()["plan_rate_factor"] >= 1
    assert "plan_member_factor" not in scaled.metrics()
    own = Reported(adaptive=payloads, autoscales=True, has_member_rates=True)
    assert "own rate" in watched(own, 2, B) and own.metrics()["plan_member_factor"] == 1


def test_a_learning_rate_is_in_force_only_from_its_version() -> None:
    run = Reported()
    run.order(Amendment(outer_learning_rate=0.25, from_version=5))
    run.order(Amendment(outer_learning_rate=0.1, from_version=9))
    assert run.metrics()["outer_learning_rate"] == 0.25
    assert "until version 9" in run.text() and "from version 9: outer 0.1." in run.text()


def test_a_node_that_is_named_says_so_first() -> None:
    run = Reported()
    run.beat(B, C, suspicions=(Suspicion(A, "harmful"),))
    run.wait(2)
    sentence, verdict, *_ = run.text().splitlines()
    assert "leave this node's work out" in sentence
    assert "This node" in verdict and "do not help the model. 2 members accuse it" in verdict
    assert run.metrics()['member_named{peer="anna"}'] == 1


def test_an_observer_is_not_counted() -> None:
    run = Reported()
    run.beat(B)
    run.beat(C, is_owner=True, has_learner=False, ready=False)
    assert run.metrics()["members"] == run.metrics()["members_alive"] == 2
    assert "with 1 other member." in run.text() and C not in run.text().split("member ", 1)[1]


def test_the_bootstrap_peer_shows_the_whole_run_and_no_learner() -> None:
    run = bootstrap_peer()
    text, metrics = run.text(), run.metrics()
    assert text.startswith("Hosting the run, with 2 members") and "learner" not in text
    assert "invite someone, 500 tokens merged" in text and "at 600 tokens" in text
    assert (metrics["members"], metrics["run_tokens_per_second"]) == (2, 200)
    assert not metrics.keys() & {"inner_steps_total", "tokens_pending", "tokens_add_up"}


def test_no_text_controls_the_terminal() -> None:
    text = bootstrap_peer("\x1b[2J\nFAULTY\u202e\ud800").text()
    assert "\nFAULTY" not in text and text.replace("\n", "").isprintable()


def test_what_a_crash_can_lose_grows_while_saves_fail() -> None:
    run = Reported()
    disk = run.reporter.storage.disk
    run.reporter.save_period_s, disk.saved_at = 12.0, run.now - 600
    assert run.reporter.status().checkpoint.save_period_s == 12
    disk.error = "No space left on device"
    assert run.reporter.status().checkpoint.save_period_s == pytest.approx(612)


def test_what_a_crash_can_lose_includes_the_unmerged_work_of_a_slow_member() -> None:
    run = Reported()
    run.reporter.save_period_s, run.reporter._merges = 1.0, merged_for(50, period_s=10)
    run.beat(B)
    assert run.metrics()["at_risk_seconds"] == 1 + 1 + 10
    run.beat(C, step_s=60.0, local_steps=(2, 1))
    assert run.metrics()["at_risk_seconds"] == 1 + 3 * 60
    assert "a crash of all nodes can lose 3 min" in run.text()
    assert run.metrics()["save_period_seconds"] == 1


def test_the_time_and_the_merges_count_the_whole_run_after_a_restart() -> None:
    before = Reported()
    before.wait(120)
    run = Reported(saved=before.node.save())
    run.wait(60)
    assert "\nrunning for         3 min" in run.text() and "\nmerges              10 " in run.text()
    assert run.metrics()["merges_total"] == 0


def test_the_time_stops_when_the_run_is_finished() -> None:
    run = Reported(end_tokens=4000)
    run.order(Finish())
    run.wait(300)
    assert run.node.is_finished and 0 < run.metrics()["running_seconds"] < 100


def test_the_owners_status_fits_a_screen_and_says_nothing_twice() -> None:
    node, peer = Reported(end_tokens=4000), bootstrap_peer()
    accounts = [whole_run.Account(peer=f"peer{each}", name="friend") for each in range(30)]
    peer.reporter.owner_view.accounts = lambda: accounts
    node.beat(B, C)
    lines = brief(node.reporter.status().to_json(), peer.reporter.status().to_json())
    assert len(lines) < 24 and lines[0] == node.reporter.status().sentence
    assert lines[1].startswith("progress      25 %") and "and 25 more" in "\n".join(lines)
    assert len({*lines} - {""}) == len([line for line in lines if line])
    assert any(line.startswith("held-out loss       2.500") for line in lines)


def test_the_brief_status_controls_no_terminal_either() -> None:
    status = bootstrap_peer("\x1b[2J\nFAULTY\u202e\ud800").reporter.status().to_json()
    assert "".join(brief(status, status)).isprintable()


LOADING = {"is_loading": True, "step_s": 0.0, "tokens_per_s": 0.0}


def test_a_member_that_loads_is_in_no_count_of_those_who_train() -> None:
    owner, node = bootstrap_peer(), Reported()
    owner.now += 1
    for run in (owner, node):
        run.beat(B)
        run.beat(C, **LOADING)
    assert owner.text().startswith("Hosting the run, with 1 member training; 1 member is lo")
    assert node.text().startswith("Training with 1 other member.")
    node.now += 1
    node.beat(B, **LOADING)
    assert node.text().startswith("Training locally") and "2 other nodes are loading" in node.text()
    assert bar_of(owner.reporter.status()).details.endswith("1 member: someone; someone is loading")
    node.reporter.learner.state = view.LearnerState.STARTING
    assert node.reporter.status().sentence == "Waiting for the learner to start."
    assert [member.is_loading for member in node.reporter.status().members] == [False, True, True]


def test_a_learner_that_has_loaded_the_model_is_not_said_to_be_awaited() -> None:
    node = Reported()
    learner = node.reporter.learner
    learner.forget_learner()
    learner.take(messages.Alive(activity=Activity.LOADING.name), node.now)
    assert node.text().startswith("Waiting for the learner to start.")
    learner.take(messages.Ready(5, "cpu", 0), node.now)
    assert node.text().startswith("The learner has loaded the model, and has yet to finish its")
    learner.take(messages.Alive(activity=Activity.EVALUATING.name), node.now)
    assert node.text().startswith("The learner has loaded the model, and evaluates it before")
    assert not node.reporter.status().findings[0].advice


@pytest.mark.parametrize("newcomer", ["loads", "takes its first step", "downloads"])
def test_the_group_is_judged_only_once_all_who_are_here_train(newcomer: str) -> None:
    run = bootstrap_peer()
    run.order(Amendment(end_tokens=13_000))
    slow = {"step_s": 16.0, "tokens_per_s": 6.25}
    accounts = [whole_run.Account(peer=D, name="", is_joining=newcomer == "downloads")]
    run.reporter.owner_view.accounts = lambda: accounts
    for _ in range(60):
        if newcomer != "downloads":
            run.beat(D, **LOADING | {"is_loading": newcomer == "loads"})
        assert "unlikely" not in watched(run, 1, B, C, **slow)
    accounts.clear()
    assert "unlikely" in watched(run, 60, B, C, **slow)


def test_members_with_their_own_data_are_not_told_to_train_alone() -> None:
    run = Reported(end_tokens=13_000, shares_data=False, is_owner=True)
    assert "alone" not in watched(run, 60, B, C, step_s=16.0, tokens_per_s=6.25)


def test_a_member_with_a_full_disk_is_finished_only_once_its_model_is_saved() -> None:
    run = Reported(end_tokens=4000)
    run.order(Finish())
    run.wait(300)
    run.reporter.storage.disk.failure = Stub(reason="no space", is_disk_full=True)
    for is_saved, stage in ((False, MemberStage.FINISHING), (True, MemberStage.FINISHED)):
        run.reporter.shell.has_saved_final_model = is_saved
        assert report_of(run.reporter.builder.causes(), ProvisionReport()).stage is stage
