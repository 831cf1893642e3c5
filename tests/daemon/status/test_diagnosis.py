"""A node names the real cause of its state, in every phase and when several things are wrong."""

import re
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest

from p2pdiloco.planning.gain import GainEstimate
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.status.control import Pause
from p2pdiloco_daemon.status.diagnosis import diagnose
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.findings import Cause, Remaining
from p2pdiloco_daemon.status.problems import REASON_CHARACTERS_MAX
from p2pdiloco_daemon.status.whole_run import LossJump
from p2pdiloco_daemon.status.workers import Learning
from p2pdiloco_daemon.system.processes.diagnostics import Death

NO_FILE = Death(
    "exit code 1",
    "the learner process",
    (
        'File "text.py", line 9, in read',
        "open(path)",
        "^^^^",
        "FileNotFoundError: [Errno 2] No such file or directory: '/data/a.txt'",
    ),
)
FULL = "Cannot use /node/3.state: No space left on device. What was there before is kept."
SHORT = GainEstimate(period_s=10, num_merges=12, num_values=10**7, uplink=625e3, fastest_share=0.25)

AMONG_OTHERS = {"hears_anybody": True, "num_ready": 2, "activity": "Training with 2 other nodes."}
PHASES: dict[str, dict[str, Any]] = {
    "start": {},
    "files": {"stage": (Cause.FETCHING_FILES, "Fetching the files.")},
    "base": {"stage": (Cause.FETCHING_BASE, "Fetching the base model.")},
    "data": {"stage": (Cause.PREPARING_DATA, "Preparing data.")},
    "checking": {"stage": (Cause.AWAITING_RUN, "The owner checks.")},
    "failed": {"stage": (Cause.OWNER_STOPPED, "The check has failed.")},
    "consent": {"stage": (Cause.NEEDS_CONSENT, "Answer the question.")},
    "state": {"condition": Condition.FETCHING, "num_fragments": 3, "num_fragments_held": 1},
    "swarm": {"condition": Condition.TRAINING, **AMONG_OTHERS},
    "alone": {"condition": Condition.ISOLATED, "activity_alone": "merging only with itself"},
    "first": {"condition": Condition.FOLLOWING, "activity": "Following the run."},
    "settling": {"condition": Condition.SETTLED},
    "settled": {"condition": Condition.SETTLED, "is_settled": True},
    "ending": {"condition": Condition.FINISHING, "ending": "the last work is merged"},
    "ended": {"condition": Condition.FINISHED, "ending": "all agree"},
}
EVENTS: dict[str, dict[str, Any]] = {
    "no_spec": {"no_spec": "ab12 does not answer"},
    "no_file": {"file_problem": "Cannot get base/w: no reachable peer has it."},
    "no_room_for_file": {"file_problem": FULL, "file_lacks_room": True},
    "receiving": {"is_receiving": True},
    "loading": {"is_learner_starting": True},
    "dead": {"learner_death": NO_FILE, "is_learner_starting": True},
    "killed": {"learner_death": Death("killed by SIGKILL (out of memory?)", "the learner process")},
    "still": {"learner_still_s": 60.0},
    "overdue": {"is_step_overdue": True},
    "script": {"is_script": True},
    "detached": {"why_detached": "the script has ended", "is_learner_starting": True},
    "no_worker": {"rollouts_death": Death("exit code 1", "the rollout worker", ("no vLLM here",))},
    "full": {"disk_error": FULL, "is_disk_full": True},
    "unsaved": {"is_model_unsaved": True},
    "slow_disk": {"disk_error": "the disk is too slow"},
    "no_p2pd": {"network_problem": "p2pd ended; it is started again"},
    "copied": {"has_twin": True},
    "refused": {"refusal": "ab12 refuses this node: its invite has expired"},
    "offline": {"isolation_reason": f"cannot reach owner 12D3KooW{'a' * 36}b4pwy3Zz; trying again"},
    "old_driver": {"idle_gpus": ["the driver is too old"]},
    "no_udp": {"why_stays_relayed": "UDP is blocked"},
    "capped": {"uplink": 12_500.0, "needed_uplink": 50_000.0},
    "unplugged": {"has_network": False},
    "warned": {"stops_in_s": 61.0},
    "waits": {"stops_in_s": 0.0},
    "silent": {"num_silent": 2},
    "newcomer": {"num_unready": 1, "hears_anybody": True},
    "faulty": {"is_faulty": True},
    "refusing": {"why_work_is_refused": "the unwitnessed work of invite ab is refused: too fast"},
    "resting": {"why_waiting": "Waiting up to 60 min for Anna."},
    "deserted": {"left_behind": "Anna"},
    "early": {"awaited": "Waiting to start: 2 of 3 members are ready."},
    "ordered": {"going_back_to": 40},
    "jumped": {"loss_jump": LossJump(loss=7.0, kept_version=40, kept_loss=2.0)},
    "diverged": {"loss_jump": LossJump(loss=None, kept_version=40, kept_loss=2.0)},
    "failing": {"reward_failure": "rewards.py, line 3: KeyError"},
    "anna": {"failing_names": ["Anna"]},
    "stale": {"learning": Learning(steps_unlearnt=5, reward=0.5, alike_share=0.5)},
    "cut": {"learning": Learning(steps_unlearnt=5, reward=0, alike_share=1, cut_share=0.9)},
    "equal": {"learning": Learning(steps_unlearnt=5, reward=0, alike_share=1, cut_share=0)},
    "unlucky": {"learning": Learning(steps_unlearnt=4, reward=0, alike_share=1)},
    "short": {"poor_gain": SHORT},
    "paused": {"pause": Pause(cause="asked", until=None, sentence="Paused until 18:00.")},
    "stopping": {"is_stopping": True},
}

TABLE = """
start                      | starting  | starting                      | Starting.
start no_spec              | starting  | run_not_found                 | Ab12 does not answer.
start no_spec offline      | starting  | run_not_found                 | Cannot reach owner
start no_spec refused      | starting  | refused                       | its invite has expired
start paused               | paused    | paused                        | Paused until 18:00.
checking                   | starting  | awaiting_run                  | The owner checks.
failed                     | starting  | owner_stopped                 | The check has failed.
consent                    | starting  | needs_consent                 | Answer the question.
files                      | fetching  | fetching_files                | Fetching the files.
files refused no_file      | fetching  | refused fetching_files        | refuse this node
base offline receiving     | fetching  | fetching_base                 | Fetching the base model.
base no_file               | fetching  | file_unavailable fetching_base | no reachable peer has it
base no_room_for_file      | fetching  | disk_full fetching_base       | /node/3.state
data                       | starting  | preparing_data                | Preparing data.
state loading              | fetching  | fetching_model                | 1 of 3 parts
state offline receiving    | fetching  | fetching_model                | 1 of 3 parts
state silent               | fetching  | fetching_model                | 1 of 3 parts
state offline              | fetching  | no_donor                      | Cannot reach owner
state refused              | fetching  | refused fetching_model        | refuse this node
state dead                 | error     | learner_dead                  | '/data/a.txt'
swarm                      | training  | training                      | with 2 other nodes
swarm offline refused      | training  | training                      | with 2 other nodes
swarm loading              | starting  | learner_starting              | 2 other nodes continue
swarm loading early        | starting  | awaiting_start                | 2 of 3 members are ready
swarm resting              | following | awaiting_member               | 60 min for Anna
first resting              | following | awaiting_member               | 60 min for Anna
swarm deserted             | training  | training member_absent        | without Anna
first early                | starting  | awaiting_start                | 2 of 3 members are ready
alone early offline        | starting  | awaiting_start isolated       | may be over. The peers
swarm early paused         | paused    | paused                        | Paused until 18:00.
swarm dead                 | error     | learner_dead                  | No such file
swarm killed               | error     | learner_dead                  | out of memory?
swarm still                | error     | learner_stuck                 | no step for more than 60 s
swarm still script         | training  | script_rests                  | evaluates or sleeps
swarm detached             | following | no_script                     | The script has ended.
swarm no_worker            | training  | rollouts_dead training        | no vLLM here
swarm full                 | training  | disk_full training            | The disk is full.
swarm slow_disk            | training  | disk_error training           | too slow
swarm full dead            | error     | disk_full learner_dead        | No space left
swarm no_p2pd              | training  | network_down training         | p2pd ended
swarm copied               | training  | key_in_use training           | used this node's key
swarm no_file              | training  | file_unavailable training     | Cannot get base/w
swarm faulty               | training  | faulty training               | leave this node's work out
swarm old_driver           | training  | training gpu_unused           | driver is too old
swarm no_udp               | training  | training relayed              | UDP is blocked
swarm capped               | following | slow_uplink                   | would need 0.4 Mbit/s
ended capped               | finished  | finished                      | all agree
start old_driver           | starting  | starting                      | Starting
swarm short                | training  | training little_gain          | whole model and 60 bits
first short                | following | following little_gain         | unlikely to beat
swarm overdue              | training  | training step_overdue         | much longer than those
swarm overdue paused       | paused    | paused                        | Paused until 18:00.
swarm failing              | training  | reward_fails training         | line 3: KeyError
first failing anna         | following | reward_fails following        | failing for Anna
first stale                | following | following not_learning        | too old
first cut                  | following | following not_learning        | cuts off 90%
first equal                | following | following not_learning        | the same reward
first unlucky              | following | following                     | Following
alone short                | isolated  | alone                         | No other node trains
ending short               | finishing | finishing                     | the last work is merged
swarm stopping dead        | stopping  | leaving                       | Leaving
swarm stopping paused      | paused    | paused                        | Paused until 18:00.
swarm paused full          | paused    | paused disk_full              | The disk is full.
alone                      | isolated  | alone                         | No other node trains
alone newcomer silent      | isolated  | alone                         | 1 other node is here
alone silent               | isolated  | isolated                      | reached: training locally
alone offline              | isolated  | isolated                      | owner …b4pwy3Zz; trying
alone offline warned       | isolated  | isolated                      | do not answer
alone offline waits        | isolated  | cut_off                       | has lost all others
alone offline unplugged    | isolated  | isolated                      | has no network
alone loading waits        | isolated  | cut_off                       | has lost all others
alone refused waits        | isolated  | refused cut_off               | refuse this node
swarm waits                | training  | training                      | with 2 other nodes
alone refused silent       | isolated  | refused alone                 | Training locally
alone no_p2pd silent       | isolated  | network_down alone            | Training locally
alone loading silent       | starting  | learner_starting              | Waiting for the learner
alone dead                 | error     | learner_dead                  | No such file
alone dead silent          | error     | learner_dead                  | No such file
alone dead offline         | error     | learner_dead isolated         | may be over. The peers
first                      | following | following                     | Following the run.
first jumped               | following | loss_jumped following         | 2.000 at version 40
ended diverged             | finished  | finished loss_jumped          | no longer finite
first refusing             | following | work_refused following        | ab is refused: too fast
swarm ordered              | fetching  | going_back                    | back to version 40
first full                 | following | disk_full following           | The disk is full.
settling                   | training  | settling                      | still on its way
settled dead               | settled   | settled                       | has arrived
ending dead                | finishing | finishing                     | the last work is merged
ended stopping no_p2pd     | finished  | finished                      | all agree
ended full                 | finished  | finished disk_full            | The disk is full.
ended full unsaved         | finishing | finishing disk_full           | has yet to save
"""
ROWS = [tuple(map(str.strip, line.split("|"))) for line in TABLE.strip().splitlines()]


def facts_of(phase: str, *events: str) -> Facts:
    facts = Facts(directory="/node", **PHASES[phase])
    for event in events:
        facts = replace(facts, **EVENTS[event])
    return facts


@pytest.mark.parametrize(("case", "state", "causes", "words"), ROWS, ids=[row[0] for row in ROWS])
def test_the_state_the_causes_and_the_words(case: str, state: str, causes: str, words: str) -> None:
    told = diagnose(facts_of(*case.split()))
    assert (told.state, [each.cause.value for each in told.findings]) == (state, causes.split())
    assert words in told.sentence


def test_every_cause_is_in_the_table_and_in_the_docs() -> None:
    causes = [cause.value for cause in Cause]
    assert {cause for row in ROWS for cause in row[2].split()} == set(causes)
    page = (
        (Path(__file__).parents[3] / "docs/reference/status.md").read_text().split("## Controls")[0]
    )
    documented = re.findall(r"^\| `(\w+)` \| ([^|]+) \| `?([^|`]+)`? \|", page, re.MULTILINE)
    assert documented == [(c.value, c.label, c.state or "unchanged") for c in Cause]


@pytest.mark.parametrize("phase", PHASES)
def test_whatever_else_happens_nothing_false_is_said_and_nothing_grave_is_hidden(
    phase: str,
) -> None:
    for events in combinations(EVENTS, 2):
        told = diagnose(facts_of(phase, *events))
        causes = [finding.cause for finding in told.findings]
        is_at_work = not {"paused", "stopping"} & {*events}
        assert told.sentence.endswith(".") and ".." not in told.sentence, events
        if "full" in events and "slow_disk" not in events:  # which takes its place in the facts
            assert Cause.DISK_FULL in causes, events
        if phase in ("files", "base", "state"):
            assert told.state != "isolated" and Cause.ISOLATED not in causes, events
        if "dead" in events and phase in ("state", "swarm", "alone") and is_at_work:
            assert told.state == "error" and Cause.LEARNER_DEAD in causes, events
            assert "raining" not in told.sentence, events


def test_a_full_disk_says_where_and_what_to_do() -> None:
    first, _ = diagnose(facts_of("swarm", "full")).findings
    assert first.advice.startswith("Free some space on the disk of /node.")


def test_the_connection_is_blamed_only_if_the_bootstrap_peer_is_out_of_reach() -> None:
    for case, is_blamed in (("offline", True), ("silent", False), ("dead", False)):
        [finding] = diagnose(facts_of("alone", case)).findings
        assert ("check this machine's internet" in finding.advice) is is_blamed


def test_a_member_that_is_cut_off_is_told_when_it_stops_and_how_to_go_on() -> None:
    [finding] = diagnose(facts_of("alone", "offline", "warned")).findings
    assert "stops in 2 minutes" in finding.advice and "p2pdiloco resume" in finding.advice
    assert "stops" not in diagnose(facts_of("alone", "offline")).findings[0].advice


def test_of_a_traceback_the_exception_is_told_and_last_words_are_bounded() -> None:
    assert diagnose(facts_of("alone", "dead")).findings[0].detail == (
        "FileNotFoundError: [Errno 2] No such file or directory: '/data/a.txt' (exit code 1)."
    )
    wordy = replace(facts_of("alone"), learner_death=Death("it ended", last_lines=("x" * 5000,)))
    assert len(diagnose(wordy).findings[0].detail) == REASON_CHARACTERS_MAX + 1


@pytest.mark.parametrize("phase", ["start", "first", "swarm"])
def test_a_peer_that_others_depend_on_says_so_at_the_top(phase: str) -> None:
    facts = Facts(**PHASES[phase], num_dependents=3)
    assert diagnose(facts).findings[0].advice.startswith("3 members depend on this peer")
    assert not diagnose(replace(facts, num_dependents=0)).findings[0].advice


def test_a_member_that_stays_relayed_trains_on_and_is_told_what_helps() -> None:
    facts = Facts(condition=Condition.TRAINING, activity="Training.", why_stays_relayed="no UDP")
    training, relayed = diagnose(facts).findings
    assert (training.cause, relayed.cause) == (Cause.TRAINING, Cause.RELAYED)
    assert relayed.detail == "No UDP." and "p2pdiloco relay INVITE" in relayed.advice


@pytest.mark.parametrize("is_heard", [False, True])
def test_only_a_heartbeat_shows_that_a_peer_answers(is_heard: bool) -> None:
    facts = replace(facts_of("alone"), hears_anybody=is_heard, hears_bootstrap_peer=is_heard)
    [alone] = diagnose(facts).findings
    assert ("Nothing is wrong" in alone.advice) is is_heard
    [isolated] = diagnose(replace(facts, num_silent=1, silent_names=["anna"])).findings
    assert ("owner's machine answers" in isolated.advice) is is_heard
    assert isolated.detail == "Nothing arrives from anna."


def test_the_words_of_an_error_decide_nothing() -> None:
    quoting = replace(facts_of("base"), file_problem=f"A peer says: {FULL}")
    assert diagnose(quoting).findings[0].cause is Cause.FILE_UNAVAILABLE
    for lacks_memory in (False, True):
        death = Death("'out of memory.txt' is missing", may_lack_memory=lacks_memory)
        [finding] = diagnose(replace(facts_of("swarm"), learner_death=death)).findings
        assert ("more memory" in finding.advice) is lacks_memory


def test_a_node_that_finds_nobody_says_that_the_run_may_be_over() -> None:
    for cases in (("offline",), ("offline", "warned"), ("offline", "waits")):
        [finding] = diagnose(facts_of("alone", *cases)).findings
        assert finding.headline.endswith("The run may be over.")
        assert "`train --stay`" in finding.advice
    for cases in (("offline", "unplugged"), ("silent",)):
        assert "may be over" not in diagnose(facts_of("alone", *cases)).sentence


def test_an_owner_that_has_said_goodbye_is_no_fault_of_the_connection() -> None:
    [finding] = diagnose(
        replace(facts_of("alone", "offline"), has_bootstrap_peer_left=True)
    ).findings
    assert finding.detail == "The owner's machine has left."
    assert "internet" not in finding.advice


@pytest.mark.parametrize("remaining", Remaining)
@pytest.mark.parametrize("phase", ["ending", "ended"])
def test_work_that_is_left_changes_the_words_but_neither_state_nor_cause(
    phase: str, remaining: Remaining
) -> None:
    facts = Facts(**PHASES[phase], is_bootstrap_peer=True)
    usual = diagnose(facts)
    busy = diagnose(replace(facts, remaining=remaining))
    [finding] = busy.findings
    assert (busy.state, finding.cause) == (usual.state, usual.findings[0].cause)
    assert finding.tone == "busy" and "finished" not in f"{finding.label} {busy.sentence}".lower()
    can_skip = remaining not in (Remaining.CHECK, Remaining.EXPORT)
    assert ("--skip-evaluation" in busy.sentence) == can_skip
