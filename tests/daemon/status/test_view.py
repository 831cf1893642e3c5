"""The status document and the metrics: stable names, exact sums, text from strangers."""

import dataclasses
import json
import math
import re

import pytest

from p2pdiloco.pacing.pacer import Latency, NextSync
from p2pdiloco_daemon.cli.status import summary
from p2pdiloco_daemon.status import metrics, view, whole_run
from p2pdiloco_daemon.status.control import Control, LimitTexts, Pause
from p2pdiloco_daemon.status.curve import Curve
from p2pdiloco_daemon.status.diagnosis import diagnose
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.findings import Cause, Finding
from p2pdiloco_daemon.status.workers import Turn

HOSTILE = '</script><img src=x onerror=alert(1)>"\\\n\u202ename\ud800'

DOCUMENTED_KEYS = """
follows ollama
app_version attempt
checkpoint.budget_bytes_per_day checkpoint.bytes_on_disk checkpoint.error
checkpoint.last_saved_s_ago checkpoint.unsaved_merges checkpoint.why_over_budget
checkpoint.at_risk_s checkpoint.save_period_s checkpoint.written_last_day_bytes
disagreement.curve[] disagreement.outputs disagreement.parameters disagreement.parameters_share
events[].seconds_ago events[].text
dispatching.groups_waiting dispatching.phase dispatching.step dispatching.trajectories.ended
dispatching.trajectories.waiting dispatching.workers[].cached_share
dispatching.workers[].failures dispatching.workers[].last_problem
dispatching.workers[].peer dispatching.workers[].tokens dispatching.workers[].turns
dispatching.workers[].token_share
files.base_source files.data_notes[] files.data_source files.problem files.shards_held
files.shards_total first_merge_s
fragments[].digest fragments[].head_version fragments[].index fragments[].local_steps
fragments[].damaged_times fragments[].mended_s_ago fragments[].merged_tokens
fragments[].num_values fragments[].record_digest fragments[].state fragments[].version
general held_out_curve[] held_out_per_token_curve[] held_out_accuracy_curve[]
experts.imbalance experts.layers[].name experts.layers[].shares[] experts.num_experts
experts.num_idle experts.num_layers experts.step experts.steps
learner.held_out_accuracy learner.is_script
learning.drift learning.dropped learning.episodes learning.learnt_from learning.reward
learning.step learning.alike_share learning.answer_tokens learning.curves learning.cut_share
learning.scores learning.steps_unlearnt
learner.compute_queued_s learner.compute_s
learner.device learner.evaluation_s
learner.held_out_examples learner.held_out_loss learner.last_error learner.loss
learner.learning_rate
learner.fit.gradient_checkpointing learner.fit.micro_batch_size learner.fit.precision
learner.fit.num_streamed_layers learner.fit.offloads_activations
learner.fit.reason learner.fit.words learner.held_out_loss_per_token learner.num_parameters
learner.restarts learner.stall_queued_s learner.stall_s learner.stall_share
learner.state learner.step learner.step_s learner.tokens_per_s
loop_lag.max_ms loop_lag.p50_ms loop_lag.p99_ms
loss_curve[]
members[].is_loading
members[].alive members[].is_self members[].is_synchronizer members[].last_heard_s members[].name
members[].peer members[].ready members[].step_s members[].tokens_per_s
members[].versions_behind members[].has_left
members[].processed_tokens_per_s learner.processed_tokens_per_s
is_redacted merges_total network.connected network.last_error
network.num_dependents network.reach network.restarts network.tunnel
network.paths[].kind network.paths[].peer network.paths[].words
node_name num_members page_url
pacing.answers_total pacing.fragments[].asks_for_time pacing.fragments[].closes
pacing.fragments[].fragment pacing.fragments[].opens pacing.fragments[].reason
pacing.fragments[].steps pacing.policy pacing.pressure.link pacing.quiet.bound_s
pacing.quiet.coverage pacing.quiet.late pacing.relearned pacing.sentence
pacing.syncing.bound_s pacing.syncing.coverage pacing.syncing.late pacing.target_s
pacing.per_token learning.failed recent_episodes[].is_cut recent_episodes[].reward
recent_episodes[].step recent_episodes[].trajectory recent_episodes[].turns[].answer
recent_episodes[].turns[].number recent_episodes[].turns[].prompt
plan.density plan.density_reason plan.grace_s plan.inner_steps plan.offers plan.overlap_steps
plan.pace_s plan.period_reason plan.period_s plan.sync_s
plan.batch_factor plan.rate_factor plan.member_factor plan.decay plan.speed_up
peer_id protocol_version
progress[].bytes_per_s progress[].done_bytes progress[].left_s progress[].percent
progress[].total_bytes progress[].what progress[].words
progress[].unit progress[].done progress[].total progress[].elapsed_s remaining
refusals.old_term reward_curve[]
rollouts.draft_acceptance rollouts.last_error rollouts.policy_version rollouts.refused
rollouts.restarts rollouts.running rollouts.served rollouts.state rollouts.tokens
rollouts.tokens_per_s rollouts.waiting rollouts.is_merge_paused rollouts.merges_paused_s
rounds[].attempt rounds[].contributors[] rounds[].duration_s rounds[].fragment rounds[].outcome
rounds[].reason rounds[].seconds_ago rounds[].synchronizer rounds[].term rounds[].version
run.id run.membership_id
run.name run.scored_on run.task run.unit run.accuracy_name run.accuracy_meaning run.loss_per
run.is_script run.generates_text
sentence state directory traffic.upload_capacity_bytes_per_s
findings[].advice findings[].cause findings[].detail findings[].headline findings[].label
findings[].tone control.pause.cause control.pause.sentence control.pause.until control.problem
control.limits.hours control.limits.memory control.limits.on_battery control.limits.threads
control.limits.traffic control.limits.upload control.limits.writes control.threads
control.traffic_bytes own_control deadline
synchronizer.is_self synchronizer.peer
term
tokens.adds_up tokens.lost.crash tokens.lost_total tokens.merged tokens.pending tokens.processed
tokens.rejected.late tokens.rejected_total tokens.unit
traffic.by_kind.merge.received_bytes traffic.by_kind.merge.sent_bytes
traffic.received_bytes traffic.relay_limit traffic.sent_bytes traffic.upload_limit_bytes_per_s
result run_merges running_s uptime_s
access.addresses[] access.members_only access.refusals.revoked access.words
access.join_command access.join_audience
completion.end_tokens completion.export_command completion.is_final completion.left_s
completion.percent
completion.tokens_merged completion.tokens_per_s completion.words
defences.audits.right defences.named[].is_self defences.named[].num_accusers defences.named[].peer
defences.named[].proof defences.named[].reason defences.named[].words defences.words
learning_rates.inner learning_rates.muon learning_rates.outer learning_rates.source
members[].invite_name orders[].issued_at orders[].kind orders[].number orders[].words overview
"""
OVERVIEW_KEYS = """
evaluation.scorer evaluation.reward evaluation.best_reward evaluation.reward_curve[]
evaluation.num_examples evaluation.curve_num_examples
evaluation.curve_sample_share evaluation.schedule processed_tokens_per_s
accounts[].invite_name accounts[].is_revoked accounts[].last_seen_s accounts[].name accounts[].peer
accounts[].tokens_merged evaluation.best_loss evaluation.best_tokens evaluation.curve[]
evaluation.accuracy evaluation.accuracy_curve[] evaluation.jump evaluation.earlier_model
evaluation.loss evaluation.problem num_accounts tokens_per_s
accounts[].is_joining accounts[].stage accounts[].download accounts[].obstacle accounts[].advice
accounts[].work refused_newcomers[] saved_model has_learner
speed_up training_loss training_curve[]
evaluation.base_loss evaluation.comparison evaluation.comparison_problem
evaluation.samples[].prompt evaluation.samples[].before.text evaluation.samples[].before.is_cut
evaluation.samples[].after.text evaluation.samples[].after.is_cut evaluation.samples[].earlier
evaluation.loss_change evaluation.change_curve[]
"""
OVERVIEW = whole_run.Overview(
    evaluation=whole_run.Evaluation(
        loss=2.0,
        base_loss=3.0,
        best_loss=2.0,
        best_tokens=70,
        curve=[(70, 2.0)],
        change_curve=[(70, -1.0)],
        reward=0.5,
        best_reward=0.5,
        reward_curve=[(70, 0.5)],
        accuracy=0.5,
        accuracy_curve=[(70, 0.5)],
        samples=[whole_run.Sample("2+2?", *[whole_run.Answer("4", is_cut=False)] * 2)],
    ),
    speed_up=1.5,
    training_loss=3.0,
    training_curve=[(0, 4.0), (70, 3.0)],
    accounts=[whole_run.Account(peer="peer-b", name="birch")],
    refused_newcomers=["cyd has tried to join."],
)

SAMPLE_LINE = re.compile(
    r"(?P<name>[a-z_][a-z0-9_]*)"
    r'(?:\{(?P<labels>[a-z_]+="(?:[^"\\\n]|\\["\\n])*"(?:,[a-z_]+="(?:[^"\\\n]|\\["\\n])*")*)\})?'
    r" (?P<value>[-+]?(?:[0-9.]+(?:e[-+]?[0-9]+)?|Inf)|NaN)"
)


def status(name: str = "birch") -> view.Status:
    """A status in which every list has an entry and every optional field a value."""
    return view.Status(
        protocol_version=1,
        app_version="0.1.0",
        peer_id="peer-a",
        node_name=name,
        run=view.Run(id="beef", name=name),
        network=view.Network(paths=[view.Path(peer="peer-b", kind="direct", words="direct")]),
        state=view.NodeState.TRAINING,
        sentence="Training with 1 other node.",
        findings=[Finding.of(Cause.TRAINING, "Training with 1 other node.", name)],
        control=Control(
            pause=Pause(cause="asked", until=1.8e9, sentence="Paused until 18:00."),
            limits=LimitTexts(upload="5mbit", on_battery="no"),
            threads=4,
            traffic_bytes=1500,
        ),
        uptime_s=61.5,
        recent_episodes=[
            view.Episode(
                step=1,
                trajectory=2,
                reward=-1.5,
                is_cut=False,
                turns=[Turn(number=0, prompt="1+1=", answer=name)],
            )
        ],
        progress=[
            view.Progress(
                what="Fetching",
                done_bytes=1,
                total_bytes=4,
                percent=25.0,
                bytes_per_s=1.0,
                left_s=3.0,
                words="25 %",
            )
        ],
        files=view.Files(
            data_source="a.txt",
            data_notes=["read: a.txt"],
            base_source="from peers",
            shards_held=1,
            shards_total=2,
            problem="no peer can be reached",
        ),
        held_out_per_token_curve=[(0, 5.5)],
        held_out_accuracy_curve=[(0, 0.1), (120, 0.75)],
        experts=view.Experts.of({name: [6, 2, 0, 0], "layers.1": [2, 2, 2, 2]}, 2, 120, 20),
        page_url="http://127.0.0.1:8737/",
        learner=view.Learner(
            held_out_loss_per_token=2.6,
            held_out_accuracy=0.75,
            fit=view.Fit(
                precision="bf16",
                micro_batch_size=2,
                gradient_checkpointing=True,
                reason="it fits",
                words="bf16",
            ),
            state=view.LearnerState.TRAINING,
            step=120,
            tokens_per_s=2100.5,
            processed_tokens_per_s=4201.0,
            step_s=0.24,
            loss=2.5,
            held_out_loss=2.6,
            device="cpu",
            num_parameters=1_009_152,
        ),
        loss_curve=[(1, 5.5), (120, 2.5)],
        held_out_curve=[(0, 5.5), (120, 2.6)],
        reward_curve=[(0, 0.01), (1, 0.02)],
        learning=view.Learning(
            step=7, reward=0.25, drift=0.001, episodes=64, learnt_from=48, dropped=8
        ),
        rollouts=view.Rollouts(
            state=view.RolloutState.SERVING,
            served=12,
            refused=1,
            tokens=480,
            tokens_per_s=31.5,
            draft_acceptance=0.75,
            running=2,
            waiting=1,
            policy_version=40,
            merges_paused_s=2.5,
            restarts=1,
            last_error="the rollout worker ended: killed by SIGKILL",
        ),
        dispatching=view.Dispatching(
            step=7,
            phase="rolling out",
            trajectories={"waiting": 3, "ended": 125},
            groups_waiting=2,
            workers=[
                view.DispatchedWorker(
                    peer="peer-b",
                    turns=90,
                    tokens=180,
                    token_share=1.0,
                    cached_share=0.75,
                    failures=1,
                    last_problem="its reward is another (token 7)",
                )
            ],
        ),
        tokens=view.TokenLedger(
            processed=100, merged=70, pending=20, rejected={"late": 7}, lost={"crash": 3}
        ),
        completion=whole_run.Completion(
            tokens_merged=70, end_tokens=140, percent=50, tokens_per_s=7, left_s=10, words="50 %"
        ),
        access=whole_run.Access(
            members_only=True, words="Members only.", addresses=[name], refusals={"revoked": 1}
        ),
        orders=[whole_run.Order(number=1, issued_at=0, kind="revoke", words=name)],
        learning_rates=whole_run.LearningRates(inner=0.003, muon=0.01, outer=0.5, source="spec"),
        defences=whole_run.Defences(
            named=[
                whole_run.FlaggedMember(
                    peer="peer-c",
                    is_self=False,
                    reason=name,
                    num_accusers=2,
                    proof=None,
                    words=name,
                )
            ],
            audits={"right": 1},
            words="1 right",
        ),
        run_merges=112,
        running_s=661.5,
        merges_total=12,
        first_merge_s=31.0,
        term=3,
        attempt=1,
        synchronizer=view.Synchronizer(peer="peer-b", is_self=False),
        disagreement=view.Disagreement(
            outputs=0.1, parameters=2.5, parameters_share=0.02, curve=((7, 0.1),)
        ),
        rounds=[
            view.Round(
                fragment=0,
                version=4,
                term=3,
                attempt=1,
                synchronizer="peer-b",
                contributors=["peer-a", "peer-b"],
                outcome="merged",
                reason="Closed: everybody had reported.",
                seconds_ago=2.0,
                duration_s=1.5,
            )
        ],
        plan=view.Plan(
            inner_steps=24,
            period_s=12.0,
            period_reason="lengthened, because a merge takes 3.0 s",
            overlap_steps=6,
            sync_s=3.0,
            pace_s=0.5,
            grace_s=4.0,
            density=1 / 32,
            density_reason="the run's setting",
            offers="its last finished step",
            batch_factor=4,
            rate_factor=2.3,
            member_factor=0.8,
            speed_up=1.7,
            decay=0.5,
        ),
        pacing=view.Pacing(
            policy="calibrated",
            sentence="sync of fragment 0 at step 9 of 12",
            pressure={"link": 0.5},
            fragments=[
                NextSync(
                    fragment=0, steps=9, opens=12, closes=16, asks_for_time=False, reason="soon"
                )
            ],
            target_s=0.2,
            quiet=Latency(bound_s=0.1, late=0.01, coverage=0.95),
            syncing=Latency(bound_s=float("inf"), late=0.2, coverage=0.94),
        ),
        fragments=[
            view.Fragment(
                index=0,
                version=4,
                head_version=5,
                state=view.FragmentSync.BEHIND,
                num_values=32_768,
                digest="abcdef",
                record_digest="fedcba",
                local_steps=9,
            )
        ],
        members=[view.Member(peer="peer-b", name=name, is_synchronizer=True)],
        traffic=view.Traffic(
            sent_bytes=10,
            received_bytes=20,
            by_kind={"merge": view.ByteCount(sent_bytes=10, received_bytes=20)},
        ),
        loop_lag=view.LoopLag(p50_ms=0.5, p99_ms=4.0, max_ms=12.0),
        refusals={"old_term": 2},
        checkpoint=view.Checkpoint(last_saved_s_ago=5.0, bytes_on_disk=1000),
        events=[view.Event(seconds_ago=1.0, text="Merge applied.")],
    )


def key_paths(value: object, path: str = "") -> set[str]:
    if isinstance(value, dict):
        inner = [key_paths(item, f"{path}.{key}".lstrip(".")) for key, item in value.items()]
        return set().union(*inner) if inner else {path}
    if isinstance(value, list) and not path.endswith(("curve", "shares")):
        return set().union(*(key_paths(item, f"{path}[]") for item in value))
    return {f"{path}[]"} if isinstance(value, list) else {path}


def samples(text: str) -> dict[str, float]:
    """Metric lines by name and labels, each checked against the exposition format."""
    found = {}
    for line in text.splitlines():
        if not line.startswith("#"):
            match = SAMPLE_LINE.fullmatch(line)
            assert match, line
            key = match["name"].removeprefix("p2pdiloco_")
            key += "{" + match["labels"] + "}" if match["labels"] else ""
            assert key not in found, line
            found[key] = float(match["value"])
    return found


def test_the_names_in_the_document_are_the_documented_ones() -> None:
    assert sorted(key_paths(status().to_json())) == sorted(DOCUMENTED_KEYS.split())
    bootstrap_peer = dataclasses.replace(status(), overview=OVERVIEW).to_json()
    assert key_paths(bootstrap_peer["overview"]) == set(OVERVIEW_KEYS.split())


def test_the_document_is_plain_json() -> None:
    document = status().to_json()
    assert json.loads(json.dumps(document, allow_nan=False)) == document
    assert document["state"] == "training"
    assert document["fragments"][0]["state"] == "behind"
    assert document["loss_curve"] == [[1, 5.5], [120, 2.5]]


def test_the_ledger_adds_up_only_exactly() -> None:
    ledger = view.TokenLedger(processed=10, merged=6, pending=1, rejected={"late": 2, "nan": 1})
    assert ledger.adds_up
    assert ledger.rejected_total == 3
    assert not view.TokenLedger(processed=10, merged=9).adds_up


def test_numbers_that_json_cannot_write_become_null() -> None:
    document = view.Status(
        protocol_version=1,
        app_version="0",
        peer_id="p",
        node_name="n",
        run=view.Run(id="r", name="r"),
        state=view.NodeState.STARTING,
        sentence="Starting.",
        uptime_s=0.0,
        learner=view.Learner(loss=math.nan, held_out_loss=math.inf),
        loss_curve=[(1, math.nan)],
    ).to_json()
    assert document["learner"]["loss"] is None
    assert document["learner"]["held_out_loss"] is None
    assert document["loss_curve"] == [[1, None]]


def test_lists_are_bounded_and_keep_their_newest() -> None:
    full = status()
    long = dataclasses.replace(
        full,
        loss_curve=[(step, 1.0) for step in range(2000)],
        rounds=list(full.rounds) * 100,
        events=[view.Event(seconds_ago=float(i), text=str(i)) for i in range(200)],
        members=list(full.members) * 3000,
    ).to_json()
    assert len(long["loss_curve"]) == view.CURVE_POINTS_MAX
    assert long["loss_curve"][-1] == [1999, 1.0]
    assert len(long["rounds"]) == view.ROUNDS_MAX
    assert [event["text"] for event in long["events"]] == [str(i) for i in range(view.EVENTS_MAX)]
    assert len(long["members"]) == view.MEMBERS_MAX
    assert long["num_members"] == 3000


def test_metrics_say_what_the_document_says() -> None:
    found = samples(metrics.metrics_text(status()))
    assert found["merges_total"] == 12
    assert found["held_out_loss"] == 2.6
    assert found["held_out_accuracy_ratio"] == 0.75
    assert (found["expert_imbalance_ratio"], found["experts_idle"], found["experts"]) == (3, 2, 8)
    assert found['tokens_rejected_total{reason="late"}'] == 7
    assert found["tokens_add_up"] == 1
    assert found['fragment_version{fragment="0"}'] == 4
    assert found['fragment_in_sync{fragment="0"}'] == 0
    assert found['event_loop_lag_seconds{stat="p99"}'] == 0.004
    assert found['state{state="training"}'] == 1
    assert found['state{state="isolated"}'] == 0
    assert found['received_by_kind_bytes_total{kind="merge"}'] == 20


def test_metrics_and_the_command_tell_of_the_pause_and_the_limits() -> None:
    found = samples(metrics.metrics_text(status()))
    assert found["paused"] == found['pause_info{cause="asked"}'] == 1
    assert found["pause_end_timestamp_seconds"] == 1.8e9
    assert found['limit_info{limit="upload",value="5mbit"}'] == 1
    assert (found['cause{cause="training"}'], found['cause{cause="disk_full"}']) == (1, 0)
    told = diagnose(
        Facts(pause=status().control.pause, disk_error="No space left on device", is_disk_full=True)
    )
    paused = dataclasses.replace(
        status(), state=told.state, sentence=told.sentence, findings=told.findings
    )
    text = "\n".join(summary(paused.to_json()))
    assert text.startswith("Paused until 18:00. The disk is full.")
    assert "what to do    Free some space" in text
    assert "limits        --upload 5mbit --on-battery no\n" in text
    assert "4 threads, 1.5 kB of traffic today" in text and "last round" not in text


def test_every_metric_has_one_help_one_type_and_counters_end_in_total() -> None:
    text = metrics.metrics_text(status())
    types = dict(re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE))
    helps = re.findall(r"^# HELP (\S+) .+$", text, re.MULTILINE)
    sampled = {f"p2pdiloco_{key.partition('{')[0]}" for key in samples(text)}
    assert sorted(types) == sorted(helps) == sorted(sampled)
    assert {name for name, kind in types.items() if kind == "counter"} == {
        name for name in types if name.endswith("_total")
    }
    assert text.endswith("\n")


def test_a_hostile_name_stays_inside_its_metric_label() -> None:
    text = metrics.metrics_text(status(HOSTILE))
    info = [key for key in samples(text) if key.startswith("info{")]
    assert len(info) == 1
    assert r"alert(1)>\"\\\n" in info[0]


def test_a_hostile_name_is_only_a_string_in_the_document() -> None:
    text = json.dumps(status(HOSTILE).to_json())
    assert json.loads(text)["members"][0]["name"] == HOSTILE


@pytest.mark.parametrize("num_values", [0, 1, 499, 500, 501, 12_345])
def test_a_curve_keeps_its_bound_its_end_and_its_mean(num_values: int) -> None:
    curve = Curve()
    for step in range(1, num_values + 1):
        curve.add(step, float(step))
    points = curve.points()
    assert len(points) == num_values if num_values < 500 else len(points) <= view.CURVE_POINTS_MAX
    assert [step for step, _ in points] == sorted({step for step, _ in points})
    assert not num_values or points[-1][0] == num_values


@pytest.mark.parametrize(("num_values", "back_to"), [(9, 0), (9, 3), (1001, 3), (1001, 700)])
def test_a_curve_forgets_what_a_rollback_has_undone(num_values: int, back_to: int) -> None:
    curve = Curve()
    for step in range(num_values):
        curve.add(step, float(step >= back_to))
    for step in range(back_to, back_to + 5):
        curve.add(step, 0.0)
    steps, values = zip(*curve.points(), strict=True)
    assert list(steps) == sorted(set(steps)) and steps[-1] == back_to + 4 and not any(values)


def test_a_full_curve_averages_neighbours() -> None:
    curve = Curve()
    for step in range(1, view.CURVE_POINTS_MAX + 1):
        curve.add(step, float(step))
    assert curve.points()[:2] == ((2, 1.5), (4, 3.5))


def test_a_curve_never_averages_its_start_away() -> None:
    curve = Curve()
    for step in range(3 * view.CURVE_POINTS_MAX):
        curve.add(step, float(step))
        assert curve.points()[0] == (0, 0.0) and len(curve.points()) <= view.CURVE_POINTS_MAX
