"""Real shells, storage and tensors in robust runs: faulty members are flagged, honest ones not."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from cases import exhaustive, exhaustive_but

from benchmarks.harness.drifting_trainer import (
    NEW_RUN,
    SCALED_RUN,
    DriftingTrainer,
    distance,
    drifting_swarm,
    member,
)
from benchmarks.harness.faulty_member import FAULTS, Fault
from benchmarks.harness.virtual_swarm import VirtualSwarm
from p2pdiloco.errors import StoreError
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.signed.orders import Amendment
from p2pdiloco.protocol.suspicion import DESCRIPTIONS
from p2pdiloco.spec import DataSpec, LimitsSpec, OuterSpec
from p2pdiloco.strategies.quorum import auditor
from p2pdiloco_daemon.storage.disk_queue import WRITES_WAITING_MAX
from p2pdiloco_daemon.workflows.export.saved_models import newest_states

HONEST = ("anna", "bert", "cleo")
SHORT_TERMS = {**NEW_RUN, "term_merges": 1}
RUNS: dict[str, dict[str, Any]] = {
    "sparse": {"sync": SHORT_TERMS},
    "scaled": {**SCALED_RUN, "sync": {**SCALED_RUN["sync"], "term_merges": 1}},
    "dense with momentum": {"sync": {"wire": "int4", "term_merges": 1}, "outer": OuterSpec()},
    "diloco": {"sync": {"strategy": "diloco", "num_fragments": 1, "term_merges": 1}},
    "gossip below the quorum": {"sync": {**SHORT_TERMS, "quorum": 3, "gossip_below_quorum": True}},
    "two stages": {"sync": SHORT_TERMS, "limits": LimitsSpec(max_contributors=3)},
}


@pytest.fixture
def audits_of_all(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auditor, "AUDITS_PER_MERGE", 100)
    monkeypatch.setattr(auditor, "AUDITS_PER_ODD_MERGE", 100)


def start(swarm: VirtualSwarm, fault: Fault | None) -> None:
    swarm.start(*(member(swarm, name) for name in HONEST), member(swarm, "dora", fault))


async def until_flagged(swarm: VirtualSwarm, seconds: int = 60) -> None:
    for _ in range(seconds):
        await swarm.train(1)
        if all(swarm.flagged_by(name) for name in HONEST):
            return
    pytest.fail("nobody was flagged")


def makers(swarm: VirtualSwarm, name: str) -> set[str]:
    chains = [register.chain for register in swarm.shells[name].node.state.registers]
    return {record.synchronizer for chain in chains if chain for record in chain.records}


def assert_identical(swarm: VirtualSwarm) -> None:
    assert len({swarm.digests(name) for name in HONEST}) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "found"),
    [
        ("noise", "harmful"),
        exhaustive("sign flipped", "harmful"),
        ("scaled by 10", "oversized"),
        ("counts inflated", "inflated"),
    ],
)
def test_a_faulty_contributor_is_flagged_and_left_out(
    tmp_path: Path, fault: str, found: str
) -> None:
    swarm = drifting_swarm(tmp_path, SHORT_TERMS)

    async def scenario() -> None:
        start(swarm, FAULTS[fault])
        await until_flagged(swarm)
        before = distance(swarm, "anna")
        await swarm.train(6)
        assert [swarm.flagged_by(name) for name in HONEST] == [{"dora": DESCRIPTIONS[found]}] * 3
        await swarm.settle()
        for register in swarm.shells["anna"].node.state.registers:
            merged = {part.peer for part in register.chain.head.contributors}
            assert merged == {swarm.identity(name).peer_id for name in HONEST}
        assert distance(swarm, "anna") < before < 1
        assert_identical(swarm)

    swarm.play(scenario)


def suspects(swarm: VirtualSwarm) -> set[str]:
    """Returns the names of the members whom any node suspects or has flagged."""
    names = set[str]()
    for name, shell in swarm.shells.items():
        evidence = shell.node.state.evidence
        name_of = {evidence.member_of(swarm.peer(each)): each for each in swarm.shells}
        names.update(name_of[suspicion.peer] for suspicion in evidence.suspicions)
        names.update(swarm.flagged_by(name))
    return names


def test_a_member_whose_own_data_oppose_the_others_is_not_suspected(tmp_path: Path) -> None:
    swarm = drifting_swarm(tmp_path, data=DataSpec(source="own"))
    trainer = DriftingTrainer(fragments_of(swarm.spec), "dora")
    trainer.target = -trainer.target
    dora = replace(member(swarm, "dora"), trainer=trainer)

    async def scenario() -> None:
        swarm.start(*(member(swarm, name) for name in HONEST), dora)
        for _ in range(15):
            await swarm.train(1)
            assert not suspects(swarm)

    swarm.play(scenario)


def test_a_flipped_sign_on_own_data_casts_suspicion_on_its_sender_alone(tmp_path: Path) -> None:
    swarm = drifting_swarm(tmp_path, data=DataSpec(source="own"))

    async def scenario() -> None:
        start(swarm, FAULTS["sign flipped"])
        await swarm.train(15)
        assert suspects(swarm) == {"dora"}

    swarm.play(scenario)


@pytest.mark.usefixtures("audits_of_all")
@pytest.mark.parametrize("run", exhaustive_but(RUNS, "scaled"))
def test_honest_members_of_unlike_speed_pass_every_audit(tmp_path: Path, run: str) -> None:
    swarm = drifting_swarm(tmp_path, **RUNS[run])
    step_times_s = dict(zip((*HONEST, "dora"), (0.25, 0.5, 0.5, 1.0), strict=True))

    async def scenario() -> None:
        swarm.start(*(member(swarm, name, step_s=s) for name, s in step_times_s.items()))
        await swarm.train(12)
        await swarm.settle()
        nodes = [shell.node.state for shell in swarm.shells.values()]
        assert not any(node.faulty or node.evidence.suspicions for node in nodes)
        assert {outcome for node in nodes for outcome in +node.audits} == {"right"}
        assert bool(nodes[0].registers[0].chain.head.groups) == (run == "two stages")
        assert distance(swarm, "anna") < 0.95
        assert_identical(swarm)

    swarm.play(scenario)


@pytest.mark.exhaustive
@pytest.mark.usefixtures("audits_of_all")
@pytest.mark.parametrize("disk", ["full", "overloaded"])
def test_an_honest_member_whose_disk_fails_passes_every_audit(tmp_path: Path, disk: str) -> None:
    swarm = drifting_swarm(tmp_path, SHORT_TERMS)

    def refuse(*_: object) -> None:
        raise StoreError("No space left on device")

    async def scenario() -> None:
        start(swarm, None)
        await swarm.train(3)
        storage = swarm.nodes["dora"].storage
        if disk == "full":
            storage.audit_files.keep = refuse
        else:
            storage.disk._num_waiting += WRITES_WAITING_MAX // 2
        await swarm.train(40)
        assert swarm.peer("dora") in makers(swarm, "anna")
        assert not any(map(swarm.flagged_by, HONEST))
        assert not any(swarm.nodes[name].node.state.audits["failed"] for name in HONEST)

    swarm.play(scenario)


@pytest.mark.usefixtures("audits_of_all")
@pytest.mark.parametrize("run", exhaustive_but(RUNS, "scaled"))
def test_a_false_merge_is_proven_and_undone_for_good(tmp_path: Path, run: str) -> None:
    swarm = drifting_swarm(tmp_path, **RUNS[run])
    dora = swarm.identity("dora").peer_id

    async def scenario() -> None:
        start(swarm, Fault(lies_from=1))
        await until_flagged(swarm)
        await swarm.train(0.5)
        proof = swarm.shells["anna"].node.state.proofs[dora]
        await swarm.kill(*HONEST)  # before the new lineage outweighs the void one
        swarm.start(*(member(swarm, name) for name in HONEST))
        await swarm.train(0.01)
        for name in HONEST:
            assert "false merge" in swarm.flagged_by(name)["dora"]
            assert dora not in makers(swarm, name)
        await swarm.train(10)
        await swarm.settle()
        assert swarm.shells["anna"].node.state.registers[proof.fragment].version > proof.version
        assert not any(dora in makers(swarm, name) for name in HONEST)
        assert_identical(swarm)

    swarm.play(scenario)


@pytest.mark.usefixtures("audits_of_all")
def test_a_newcomer_checks_a_proof_that_has_survived_a_restart(tmp_path: Path) -> None:
    swarm = drifting_swarm(tmp_path, SHORT_TERMS)

    async def scenario() -> None:
        start(swarm, Fault(lies_from=1))
        await until_flagged(swarm)
        await swarm.train(1)
        await swarm.kill(*HONEST, "dora")
        swarm.start(member(swarm, "anna"), member(swarm, "emil"))
        await swarm.train(6)
        assert "not the merge of its contributions" in swarm.flagged_by("emil")["dora"]
        assert swarm.shells["emil"].node.state.audits["false"] == 1

    swarm.play(scenario)


def test_an_audit_without_inputs_fails_and_convicts_nobody(tmp_path: Path) -> None:
    swarm = drifting_swarm(tmp_path)

    async def scenario() -> None:
        start(swarm, None)
        await swarm.train(6)
        shell, posted = swarm.shells["anna"], list[events.Event]()
        record = shell.node.state.registers[0].chain.head
        unknown = record.contributors[0].attestation._replace(payload_digest="0" * 64)
        record = replace(
            record, contributors=(replace(record.contributors[0], attestation=unknown),)
        )
        post = shell.post
        shell.post = lambda e: posted.append(e) if getattr(e, "record", 0) is record else post(e)
        for donors in (record.synchronizer,), ():
            shell.strategy.carry_out(actions.AuditMerge(record, donors))
            await swarm.train(1)
        assert [event.withheld for event in posted] == [True, False]

    swarm.play(scenario)


def test_an_amended_outer_rate_holds_on_replay_catch_up_and_export(tmp_path: Path) -> None:
    swarm = drifting_swarm(tmp_path)
    order = swarm.order_log().issue(
        Amendment(outer_learning_rate=0.01, from_version=2), 0, swarm.owner.sign
    )

    async def scenario() -> None:
        swarm.start(member(swarm, "anna"), member(swarm, "bert"))
        await swarm.train(0.1)
        swarm.shells["anna"].post(events.OrdersFound((order,)))
        await swarm.train(5)
        before = distance(swarm, "anna")
        await swarm.train(10)
        assert 0 < before - distance(swarm, "anna") < 0.02
        await swarm.settle()
        digests = swarm.digests("anna")
        exported = newest_states(swarm.spec, fragments_of(swarm.spec), tmp_path / "anna")
        assert tuple(state.digest for state in exported) == digests
        await swarm.kill("bert")
        swarm.start(member(swarm, "bert", step_s=100), member(swarm, "cleo", step_s=100))
        await swarm.train(0.01)
        assert swarm.digests("bert") == digests
        await swarm.train(5)
        assert swarm.digests("cleo") == digests

    swarm.play(scenario)


def test_a_flipped_merge_is_audited_without_being_drawn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auditor, "AUDITS_PER_MERGE", 0)
    monkeypatch.setattr(auditor, "AUDITS_PER_ODD_MERGE", 0)
    swarm = drifting_swarm(tmp_path, SHORT_TERMS, seed=2)

    async def scenario() -> None:
        start(swarm, Fault(lies_from=3))
        await until_flagged(swarm)
        assert all(list(swarm.flagged_by(name)) == ["dora"] for name in HONEST)
        assert not any(swarm.shells[name].node.state.audits["right"] for name in HONEST)

    swarm.play(scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("audits_of_all")
def test_a_merge_that_bounds_a_majority_of_keys_passes_its_audits(tmp_path: Path) -> None:
    swarm = drifting_swarm(tmp_path, SHORT_TERMS)
    keys = [replace(member(swarm, f"f{n}", Fault(scale=10)), invite="f") for n in range(4)]

    async def scenario() -> None:
        swarm.start(*(member(swarm, name) for name in HONEST), *keys)
        await until_flagged(swarm)
        nodes = [swarm.shells[name].node.state for name in HONEST]
        assert {outcome for node in nodes for outcome in +node.audits} == {"right"}
        assert not any(set(swarm.flagged_by(name)) & {*HONEST} for name in HONEST)

    swarm.play(scenario)
