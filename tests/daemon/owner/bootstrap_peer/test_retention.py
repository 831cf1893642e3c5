"""The bootstrap peer keeps its best state and spaced others; `rollback` names only a whole one."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from full_disk import FullDisk
from inline_disk import InlineDisk
from protocol_builders import make_record

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.errors import StoreError
from p2pdiloco.optim.fragment_state import NO_MOMENTUM, make_state
from p2pdiloco.protocol.signed.lineage import Chain
from p2pdiloco.protocol.signed.orders import Target, targets_of
from p2pdiloco.spec import GenesisSpec, Manifest, RunSpec, SecuritySpec, SyncSpec, TensorLayout
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.cli import owned_run
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer import retention
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import kept_folder
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MembersFile, write_members
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.owner.bootstrap_peer.retention import (
    STATES_MAX,
    CheckpointRetention,
    capacity_of,
    thinned,
)
from p2pdiloco_daemon.storage import write_budget
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.kept_states import KeptState
from p2pdiloco_daemon.storage.scratch import Scratch

GB = 10**9


@dataclass
class Run:
    """A bootstrap peer whose model is one fragment."""

    files: OwnerFiles
    capsys: pytest.CaptureFixture[str]
    running: ExitStack

    def start(self) -> None:
        self.chain = Chain(0, make_record().parent)
        self.storage: Any = SimpleNamespace(
            replica=SimpleNamespace(state=lambda _: self.state, state_bytes=lambda _: 32),
            store=SimpleNamespace(scratch=Scratch(None)),
            disk=InlineDisk(),
        )
        node: Any = SimpleNamespace(
            config=SimpleNamespace(num_fragments=1, initial_tokens=0),
            read=SimpleNamespace(
                fragments=lambda: [SimpleNamespace(index=0, chain=self.chain)],
                progress=lambda: SimpleNamespace(is_rolling_back=False, is_changing_lineage=False),
            ),
        )
        self.retention = CheckpointRetention(self.files, node, self.storage)

    def merge(self, *losses: float | None, is_offered: bool = True) -> None:
        for loss in losses:
            version = self.chain.version + 1
            self.state = make_state(0, version, np.full(8, version, np.float32), NO_MOMENTUM)
            self.chain.append(make_record(self.chain.head, state_digest=self.state.digest))
            candidate = self.retention.candidate()
            assert candidate
            if is_offered:
                self.retention.offer(candidate, loss)

    def amend(self, *words: str) -> None:
        assert main(["amend", *words, "--dir", str(self.files.directory)]) == 0
        self.capsys.readouterr()
        run_virtual(self.retention.keep_before(self.files.issued()[-1:]))

    def kept(self) -> list[str]:
        return sorted(path.name for path in kept_folder(self.files.directory).glob("*"))

    def say(self, *arguments: str, code: int = 0) -> str:
        try:
            got = main(["rollback", *arguments, "--dir", str(self.files.directory)])
        except SystemExit as error:
            got = error.code
        said = self.capsys.readouterr()
        assert got == code, said
        return said.err if code else said.out


@pytest.fixture
def run(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    request: pytest.FixtureRequest,
) -> Iterator[Run]:
    monkeypatch.setattr(owned_run, "CONFIRM_S", 0.0)
    key, tensors = Identity.load_or_create(tmp_path / "key"), (TensorLayout(name="w", shape=(8,)),)
    genesis = GenesisSpec(
        num_parameters=8, tensors=tensors, state_digests=("0" * 64,), manifest=Manifest(task="text")
    )
    security = SecuritySpec(robust=getattr(request, "param", True))
    draft = RunSpec(name="a", sync=SyncSpec(num_fragments=1), security=security)
    spec = canonical_bytes(draft.with_genesis(genesis))
    signed = SignedSpec(spec, key.public_key, key.sign(bytes_to_sign(spec)))
    (directory := tmp_path / "first").mkdir()
    with ExitStack() as running:
        running.enter_context(lock_directory(directory))
        (directory / "run.spec").write_bytes(signed.pack())
        (files := OwnerFiles(directory, signed)).remember_key(tmp_path / "key")
        write_members(directory, MembersFile(versions=(7,), written_at=time.time()))
        (run := Run(files, capsys, running)).start()
        yield run


@pytest.mark.parametrize("is_kept_already", [False, True])
def test_the_last_state_with_all_members_outlasts_thinning_and_a_restart(
    run: Run, is_kept_already: bool
) -> None:
    for _ in range(2):
        run.merge(None, None, is_offered=is_kept_already)
        candidate = run.retention.candidate()
        assert candidate
        run.retention.keep_with_all_members(candidate)
    run.merge(*[None] * 3 * STATES_MAX)
    run.start()
    assert run.retention.with_all_members.version == 4 and run.retention.best is None
    assert "before a member left" in run.say()


def test_after_a_night_the_best_is_kept_and_others_of_all_ages() -> None:
    states: list[KeptState] = []
    for minute in range(1, 720):
        targets, loss = (Target(minute, "0" * 64),), abs(minute - 100)
        new = KeptState(targets=targets, digests=(), tokens=0, taken_at=60 * minute, loss=loss)
        states = thinned([*states, new], STATES_MAX)
    ages = [720 - state.version for state in states]
    assert len(ages) == STATES_MAX and 620 in ages and ages[-1] == 1
    assert max(older / newer for older, newer in pairwise(ages)) < 10


@pytest.mark.parametrize(
    ("state_gb", "free_gb", "num"),
    [(0.5, 500, 8), (30, 500, 2), (7, 30, 1), (7, 9, 0)],
)
def test_kept_states_leave_most_of_the_disk_free(state_gb: float, free_gb: int, num: int) -> None:
    assert capacity_of(int(state_gb * GB), free_gb * GB) == num


def test_states_are_kept_without_scores_and_rollback_takes_them(run: Run) -> None:
    async def follow() -> None:
        keeping = asyncio.create_task(run.retention.run())
        await asyncio.sleep(retention.PERIOD_S - 1)
        assert run.kept() == []
        await asyncio.sleep(2)
        keeping.cancel()

    run.merge(None, is_offered=False)
    run_virtual(follow())
    assert run.say().splitlines()[1].split()[::5] == ["1", "-"]
    assert "goes back to version 1 " in run.say("--to", "1")


def test_each_amendment_keeps_a_state_over_the_budget_and_the_list_names_it(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_budget, "BYTES_PER_DAY", 1)
    for words in ("--outer-lr 9.5", "--inner-lr 0.001 --no-end"):
        run.merge(None)
        run.amend(*words.split())
        assert run.say().splitlines()[1].endswith(f"-  before `amend {words}`")
    assert "amendments are not taken back" in run.say("--to", "1")


def test_that_state_outlasts_its_late_score_a_restart_and_bad_states(run: Run) -> None:
    run.merge(1, 3, None)
    run.amend("--outer-lr", "9.5")
    run.retention.offer(run.retention.candidate(), 2.0)
    run.start()
    run.merge(None, None, None, *[9] * 2 * STATES_MAX)
    assert "2.0000  before `amend --outer-lr 9.5`" in run.say() and len(run.kept()) == STATES_MAX


def test_without_a_whole_model_an_amendment_marks_the_newest_state_or_warns(
    run: Run, caplog: pytest.LogCaptureFixture
) -> None:
    run.state = None
    run.amend("--outer-lr", "0.5")
    assert "no state from before the amendment" in caplog.text
    run.merge(3, 2)
    run.state = None
    run.amend("--no-end")
    assert run.say().splitlines()[1].endswith("2.0000  before `amend --no-end`, best")


def kept_at(minute: int, **facts: float | None) -> KeptState:
    targets = (Target(minute, "0" * 64),)
    return KeptState(targets=targets, digests=(), tokens=0, taken_at=60 * minute, **facts)


@pytest.mark.parametrize(("num", "num_repairs"), [(2, 0), (3, 9), (STATES_MAX, 9)])
def test_neither_a_bad_night_nor_tries_at_repair_push_out_the_state_before_the_mistake(
    num: int, num_repairs: int
) -> None:
    states = [kept_at(1, loss=1)]
    for minute in range(2, 720):
        number = minute if 100 <= minute <= 100 + num_repairs else None
        states = thinned([*states, kept_at(minute, before_order=number)], num)
    assert len(states) == num and {1, 100} <= {each.version for each in states}
    assert thinned([*states, kept_at(5000)], num)[-1].version == 5000


def test_a_state_from_shortly_before_any_moment_is_kept_by_time() -> None:
    states: list[KeptState] = []
    for now in range(1, 720):
        states = thinned([*states, kept_at(now)], STATES_MAX)
        for bad_minutes in (each for each in (5, 30, 120) if each < now):
            assert any(bad_minutes <= now - each.version < 10 * bad_minutes for each in states)


def test_a_state_kept_by_time_gives_way_to_a_scored_one_of_its_version(run: Run) -> None:
    run.merge(None, is_offered=False)
    scored = run.retention.candidate()
    other = scored.kept.model_copy(update={"targets": (Target(1, "f" * 64),)})
    run.retention.offer(replace(scored, kept=other))
    run.retention.offer(scored, 2.0)
    assert run.retention.best.targets == scored.kept.targets and run.kept() == ["1"]


def test_a_score_that_comes_late_is_added_to_its_state(run: Run) -> None:
    run.merge(None)
    run.retention.offer(run.retention.candidate(), 2.0)
    assert run.say().endswith("2.0000  best\n")


def test_a_state_that_proves_spoilt_after_a_rollback_is_no_longer_the_best(run: Run) -> None:
    run.merge(2.0, 1.9)
    run.retention.offer(run.retention.candidate(), 7.0)
    assert (run.retention.best.version, run.kept()) == (1, ["1", "2"])


def test_after_a_change_of_precision_no_earlier_score_is_left(run: Run) -> None:
    run.merge(2)
    best = SimpleNamespace(digests=(run.state.digest,), loss=5.0)
    run.merge(3)
    asyncio.run(run.retention.reset_losses(best))
    newer, older = run.say().splitlines()[1:]
    assert newer.endswith("-") and older.endswith("5.0000  best") and run.retention.best.loss == 5


def test_only_the_best_waits_for_the_budget(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_budget, "BYTES_PER_DAY", 1)
    run.merge(3, 2, 9)
    assert run.kept() == [] and run.retention.best and run.retention.best.loss == 2
    for days, kept in ((1, []), (365, ["2"])):
        run.storage.disk.now += days * write_budget.DAY_S
        run.storage.disk.save_deferred()
        assert run.kept() == kept


def test_a_full_disk_or_a_crash_leaves_only_whole_states(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    run.merge(3)
    disk = FullDisk(monkeypatch)
    disk.is_full = True
    with pytest.raises(StoreError):
        run.merge(2)
    assert run.kept() == ["1"] and run.retention.best and run.retention.best.loss == 3
    assert "free some space" in run.say("--best", code=1) and not run.files.issued()
    (kept_folder(run.files.directory) / "5").mkdir()
    run.start()
    assert run.kept() == ["1"]


def test_the_order_names_a_listed_state_which_then_stays(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    run.merge(3, 2, 9)
    rows = [line.split() for line in run.say().splitlines()[1:]]
    assert [(row[0], row[-1]) for row in rows] == [("3", "9.0000"), ("2", "best"), ("1", "3.0000")]
    assert not run.files.issued()
    assert "goes back to version 2 " in run.say("--best")
    assert "goes back to version 1 " in run.say("--to", "v1")
    monkeypatch.setattr(retention, "STATES_MAX", 1)
    run.merge(1)
    assert run.kept() == ["1", "4"]
    [target] = targets_of(run.files.orders().rollback)
    records, [snapshot] = run.storage.kept.page(0, target)
    assert records == (run.chain.record(1),)
    assert run.storage.kept.read_state(0, 1, snapshot.state_digest).anchor[0] == 1


def test_no_order_is_signed_for_a_state_that_members_could_not_get(run: Run) -> None:
    assert "kept no state yet" in run.say() and "no state yet" in run.say("--best", code=2)
    run.merge(None, None)
    assert "no kept state has a held-out loss" in run.say("--best", code=2)
    assert "version 0 is not kept" in run.say("--to", "0", code=2)
    assert "expected a version" in run.say("--to", "yesterday", code=2)
    [path] = kept_folder(run.files.directory).glob("1/*.snapshot")
    path.write_bytes(path.read_bytes()[:-1] + b"!")
    assert "choose another" in run.say("--to", "1", code=2)
    run.running.close()
    assert "bootstrap peer is not running" in run.say("--to", "2", code=2)
    assert not run.files.issued()


@pytest.mark.parametrize("run", [False], indirect=True)
def test_a_run_that_is_not_robust_is_refused(run: Run) -> None:
    assert "are not robust" in run.say("--best", code=2)
