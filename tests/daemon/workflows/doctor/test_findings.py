"""What the doctor makes of each observation: how grave it is, and what to do."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pdiloco.models.memory.capacity import MemoryEstimate
from p2pdiloco.protocol.signed.credentials import Grant
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.libp2p import discovery
from p2pdiloco_bootstrap.libp2p.nat.reachability import Reachability
from p2pdiloco_bootstrap.membership.invite import Invite
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.status.findings import Finding as Told
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.workflows.doctor import network_check as network
from p2pdiloco_daemon.workflows.doctor.dialing import Attempt, Stage, Upload, VisitReport
from p2pdiloco_daemon.workflows.doctor.finding import Finding, Level, conclusion, is_fine
from p2pdiloco_daemon.workflows.doctor.machine_checks import (
    LOCKS,
    MODES,
    SOCKETS,
    Disk,
    Interpreter,
    Memory,
    disk_finding,
    memory_finding,
    python_finding,
)
from p2pdiloco_daemon.workflows.doctor.target import Target, run_finding
from p2pdiloco_daemon.workflows.doctor.torch_check import TorchReport, torch_finding

OK, SKIPPED, WARNING, PROBLEM = Level
GB = 10**9
SPEC = RunSpec(name="books")
ADDRESS = "/ip4/192.0.2.7/tcp/7441/p2p/First"
RUN = NodeDirectory(Path("node"), "ab" * 32, "owner", (ADDRESS,))
INVITE = Invite(
    membership_id=RUN.membership_id,
    owner=RUN.owner,
    bootstraps=RUN.bootstraps,
    expires_at=1000,
    grant=Grant("ab" * 32, 1000, bytes(64)),
    secret=bytes(32),
)
NEWCOMER = Target(directory=RUN.directory, invite=INVITE, run=RUN)
MEMBER = replace(NEWCOMER, has_joined=True, spec=SPEC)
GOOD = VisitReport(
    attempts=(Attempt(ADDRESS, Stage.HANDSHAKE),),
    peer="First",
    spec=SPEC,
    clock_ahead_s=0.3,
    upload=Upload(bytes_per_s=2.5e6),
    is_dialable=True,
)


def says(finding: Finding, level: Level, words: str) -> None:
    assert finding.level is level
    assert words in " ".join(" ".join(finding.lines()).split())


def line(check: str, target: Target, report: VisitReport) -> Finding:
    return {each.check: each for each in network.network_findings(target, report)}[check]


def running(state: str = "training", **sections: object) -> Target:
    status = view.Status(
        protocol_version=4,
        app_version="0.2.0",
        peer_id="Us",
        node_name="us",
        run=view.Run(id=RUN.membership_id, name="books"),
        state=view.NodeState(state),
        sentence=f"It is {state}.",
        uptime_s=1.0,
        **sections,
    )
    return replace(MEMBER, is_running=True, status=status.to_json())


def troubled(tone: str, advice: str) -> Target:
    finding = next(Told.of(cause, "", advice=advice) for cause in Cause if cause.tone == tone)
    return running("error", findings=[finding])


@pytest.mark.parametrize(
    ("target", "now", "level", "words"),
    [
        (Target(directory=None), 0, SKIPPED, "doctor INVITE"),
        (NEWCOMER, 0, OK, "not used here yet"),
        (NEWCOMER, 9000, PROBLEM, "expired 2 hours ago -> ask the run's owner"),
        (MEMBER, 9000, OK, "books; the node is stopped"),
        (replace(MEMBER, problem="x is damaged; remove it"), 0, PROBLEM, "damaged -> remove it"),
        (replace(running("paused"), missing_data="/d"), 0, PROBLEM, "without /d, the node cannot"),
        (running("paused"), 0, OK, "It is paused."),
        (troubled("warn", ""), 0, WARNING, "It is error. -> see"),
        (troubled("bad", "Put the file back."), 0, PROBLEM, "-> Put the file back."),
    ],
)
def test_the_run(target: Target, now: float, level: Level, words: str) -> None:
    says(run_finding(target, now), level, words)


@pytest.mark.parametrize(
    ("facts", "level", "words"),
    [
        ({}, OK, "3.12"),
        ({"is_translated": True}, WARNING, "Python for arm64"),
        ({"path_encoding": "iso8859-1"}, WARNING, "PYTHONUTF8=1"),
    ],
)
def test_python(facts: dict[str, object], level: Level, words: str) -> None:
    says(python_finding(Interpreter(description="3.12", **facts)), level, words)


@pytest.mark.parametrize(
    ("facts", "level", "words"),
    [
        ({"devices": ["cuda"], "device_name": "RTX", "is_right": True}, OK, "on cuda (RTX)"),
        (
            {"devices": ["cpu"], "is_right": True, "idle_gpus": ["too old"]},
            WARNING,
            "too old -> to",
        ),
        ({"refusal": "--device cuda cannot be used"}, PROBLEM, "take --device auto"),
        ({"devices": ["cuda"], "failure": "no kernel image"}, PROBLEM, "or join with --device cpu"),
        ({"devices": ["cpu"], "is_right": False}, PROBLEM, "result is wrong -> install another"),
        ({"version": None, "failure": "no libcudnn"}, PROBLEM, "no libcudnn -> install torch"),
    ],
)
def test_torch(facts: dict[str, object], level: Level, words: str) -> None:
    says(torch_finding(TorchReport(**{"version": "2.13"} | facts)), level, words)


@pytest.mark.parametrize(
    ("facts", "needs", "level", "words"),
    [
        ({}, None, OK, "4.0 GB free of 8.0 GB; the smallest run"),
        ({"free_bytes": GB // 2}, None, PROBLEM, "close other programs"),
        ({}, (3 * GB, 0), OK, "this run needs about 3.0 GB"),
        ({}, (9 * GB, 0), PROBLEM, "a larger machine"),
        ({"is_container": True}, (5 * GB, 0), PROBLEM, "give the container more memory"),
        ({"free_device_bytes": 2 * GB}, (GB, 3 * GB), PROBLEM, "--device cpu"),
        ({"free_device_bytes": 6 * GB}, (GB, 5 * GB), OK, "5.0 GB on the GPU"),
        ({"cap_bytes": 2 * GB}, (3 * GB, 0), PROBLEM, "limit --memory"),
        ({"is_held": True}, (5 * GB, 0), OK, "beside the running node"),
        ({"is_held": True, "free_bytes": 10**8}, (GB, 0), WARNING, "may be killed"),
    ],
)
def test_memory(
    facts: dict[str, object], needs: tuple[int, int] | None, level: Level, words: str
) -> None:
    memory = replace(Memory(free_bytes=4 * GB, total_bytes=8 * GB), **facts)
    estimate = needs and MemoryEstimate(
        other_bytes=needs[0], rank_bytes=needs[1], num_ranks_on_host=0
    )
    says(memory_finding(memory, estimate), level, words)


@pytest.mark.parametrize(
    ("facts", "needed", "level", "words"),
    [
        ({}, GB, OK, "2.0 GB free in node; this run needs about 1.0 GB"),
        ({}, 3 * GB, PROBLEM, "free some space"),
        ({"holds_model": True}, 3 * GB, OK, "2.0 GB free"),
        ({"free_bytes": 10**6}, None, WARNING, "free some space"),
        ({"lacks": (SOCKETS,)}, None, OK, "no unix sockets, which a node does without"),
        ({"lacks": (MODES,)}, None, WARNING, "other users can read its key"),
        ({"lacks": (LOCKS,)}, None, PROBLEM, "on a local disk"),
        ({"obstacle": "read-only"}, None, PROBLEM, "read-only -> fix that"),
    ],
)
def test_disk(facts: dict[str, object], needed: int | None, level: Level, words: str) -> None:
    disk = replace(Disk(directory=Path("node"), free_bytes=2 * GB), **facts)
    says(disk_finding(disk, needed), level, words)


@pytest.mark.parametrize(
    ("host", "stage", "failure", "words"),
    [
        ("/dns/a.example", Stage.LOOKUP, "not known", "whether the name is still right"),
        ("/dns/a.example", Stage.CONNECTION, "refused", "name lookup ok, connection failed"),
        ("/ip4/192.0.2.7", Stage.CONNECTION, "refused", "start `p2pdiloco bootstrap` again"),
        ("/ip4/192.0.2.7", Stage.CONNECTION, "no answer", "whether the port is open"),
        ("/ip4/192.168.1.7", Stage.CONNECTION, "no answer", "private network"),
        ("/ip4/192.168.1.7", Stage.CONNECTION, "refused", "private network"),
        ("/ip4/100.101.2.3", Stage.CONNECTION, "no answer", "join its VPN"),
        ("/ip4/192.0.2.7", Stage.HANDSHAKE, "EOF", "another program has that port"),
        ("/onion/x", Stage.ADDRESS, "not the TCP address", "a new invite"),
    ],
)
def test_a_silent_bootstrap_peer_stops_a_newcomer_but_no_member(
    host: str, stage: Stage, failure: str, words: str
) -> None:
    attempt = Attempt(f"{host}/tcp/1/p2p/First", stage, failure, is_refused=failure == "refused")
    report = VisitReport(attempts=(attempt,))
    says(line("bootstrap peer", NEWCOMER, report), PROBLEM, words)
    says(line("bootstrap peer", MEMBER, report), WARNING, words)
    assert {each.level for each in network.network_findings(MEMBER, report)[1:]} == {SKIPPED}


@pytest.mark.parametrize(
    ("facts", "check", "level", "words"),
    [
        ({}, "bootstrap peer", OK, "connection ok, handshake ok"),
        ({"peer": "Member"}, "bootstrap peer", WARNING, "but a member answers"),
        ({"refusal": "a revoked invite"}, "bootstrap peer", PROBLEM, "a new invite"),
        ({"refusal": "a revoked member"}, "bootstrap peer", PROBLEM, "talk to the owner"),
        ({"incompatibility": "version 9"}, "bootstrap peer", PROBLEM, "update p2pdiloco"),
        ({"failure": "it is silent"}, "bootstrap peer", PROBLEM, "gives no spec: it is silent"),
        ({}, "clock", OK, "within 5 s"),
        ({"clock_ahead_s": -40.0}, "clock", WARNING, "40 s behind"),
        ({"clock_ahead_s": 3600.0}, "clock", PROBLEM, "3,600 s ahead"),
        ({}, "reach", OK, "directly"),
        ({"is_dialable": False, "has_relay": True}, "reach", OK, "by relay"),
        ({"is_dialable": False}, "reach", WARNING, "not at all"),
        ({"is_dialable": None}, "reach", SKIPPED, "does not test"),
        ({}, "upload", OK, "upload 20 Mbit/s"),
        ({"upload": Upload(bytes_per_s=5e4)}, "upload", WARNING, "0.4 Mbit/s -> stop other"),
        ({"upload": Upload(bytes_per_s=5e4, is_cut_short=True)}, "upload", OK, "at least 0.4"),
        ({"upload": Upload(is_served=False)}, "upload", SKIPPED, "takes no probe"),
        ({"upload": Upload(failure="too many")}, "upload", WARNING, "too many -> try again"),
    ],
)
def test_a_visit(facts: dict[str, object], check: str, level: Level, words: str) -> None:
    says(line(check, NEWCOMER, replace(GOOD, **facts)), level, words)


def test_a_paused_node_is_not_probed_in_its_stead() -> None:
    report = replace(GOOD, refusal="no certificate", spec=None, upload=None)
    says(line("bootstrap peer", running("paused"), report), OK, "admission is not tested")
    says(line("upload", running("paused"), report), SKIPPED, "it is paused")


@pytest.mark.parametrize(
    ("dialable", "reservations", "level", "words"),
    [
        (True, [], OK, "directly"),
        (False, ["Relay"], OK, "by relay"),
        (False, [], WARNING, "not at all"),
        (None, [], SKIPPED, "nobody has tried"),
    ],
)
def test_a_running_node_s_own_words_tell_how_it_is_reached(
    dialable: bool | None, reservations: list[str], level: Level, words: str
) -> None:
    sentence = Reachability.sentence(
        SimpleNamespace(dialable=dialable, needs_relays=not dialable, _reservations=reservations)
    )
    says(line("reach", running(network=view.Network(reach=sentence)), GOOD), level, words)


def test_the_clock_is_judged_as_a_node_judges_it() -> None:
    assert network.CLOCK_TOLERANCE_S == discovery.CLOCK_TOLERANCE_S
    assert network.CLOCK_ERROR_MAX_S == discovery.RECORD_LIFETIME_S / 2


def test_only_a_problem_fails_and_what_was_skipped_is_named() -> None:
    mild = [Finding("clock", SKIPPED, ""), Finding("disk", WARNING, "", "look")]
    assert is_fine(mild) and conclusion(mild) == "No problem found. Not checked: clock."
    grave = [*mild, Finding("torch", PROBLEM, "", "install")]
    assert not is_fine(grave) and conclusion(grave) == "To fix: torch."


def test_a_peer_s_words_cannot_steer_the_terminal() -> None:
    lines = line("bootstrap peer", NEWCOMER, replace(GOOD, refusal="\x1b[2J\nok")).lines()
    assert all(map(str.isprintable, lines)) and "?[2J?ok" in lines[0]
