"""A run of an earlier release goes on as its successor, and nothing that it stored is lost.

`tests/network/test_continued_samples.py` has the same samples with real daemons.
"""

import errno
import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from released_samples import AMENDED_OUTER_RATE, restore_sample, stored_samples

from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.signed.orders import Rollback
from p2pdiloco.spec.files import listed
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_daemon.cli.saved_status import show_saved
from p2pdiloco_daemon.limits.record import load_kept, load_record, load_usage, save_record
from p2pdiloco_daemon.member.next_run import enter_next_run, lead_to_report, take_spec
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import read_best
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import kept_folder
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.owner.bootstrap_peer.members.tally import Tally
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec, served_files
from p2pdiloco_daemon.owner.run_file import changes_to, read_owner
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.genesis_states import base_anchors, genesis_anchors
from p2pdiloco_daemon.storage.join_options import remember_options, remembered_options
from p2pdiloco_daemon.storage.kept_states import KeptStates
from p2pdiloco_daemon.storage.layout import LEARNER_OPTIONS_FILE
from p2pdiloco_daemon.storage.local_runs import Need, NoRunError, Purpose, choose_run, run_of
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.storage.scratch import Scratch
from p2pdiloco_daemon.storage.succession import earlier_folders
from p2pdiloco_daemon.upgrade.old_log import OldLog
from p2pdiloco_daemon.upgrade.run_file import read_run_file
from p2pdiloco_daemon.upgrade.successor import continue_run
from p2pdiloco_daemon.workflows.export.saved_models import current_model

SAMPLES = stored_samples()
AMENDED = "0.8.0/amended"


@dataclass(frozen=True)
class Run:
    """A restored sample, from the side of its owner."""

    root: Path

    @property
    def file(self) -> Path:
        [path] = [*self.root.glob("owner/project/*.toml")] or self.directory.parent.glob("*.toml")
        return path

    @property
    def directory(self) -> Path:
        [spec] = self.root.glob("owner/.local/share/p2pdiloco/bootstrap/*/run.spec")
        return spec.parent

    def node(self, name: str) -> Path:
        [directory] = self.root.glob(f"{name}/.local/share/p2pdiloco/nodes/*")
        return directory

    def go_on(self, members_model: Path | None = None) -> SignedSpec:
        file = self.file
        continue_run(file, read_run_file(file), read_owner(file), self.directory, members_model)
        signed = read_signed_spec(self.directory)
        assert signed and not signed.is_outdated
        return signed


def restore(name: str, root: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    restore_sample(SAMPLES[name], root)
    monkeypatch.setenv("HOME", str(root / "owner"))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    return Run(root)


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    return restore(AMENDED, tmp_path / "sample", monkeypatch)


def old_log(directory: Path) -> OldLog:
    log = OldLog.open(directory)
    assert log
    return log


def newest(directory: Path) -> Vector:
    log = old_log(directory)
    return np.concatenate([log.newest(each)[1] for each in fragments_of(log.signed.spec)])


def first_weights(run: Run, signed: SignedSpec) -> Vector:
    return np.concatenate(genesis_anchors(run.directory, signed.spec))


def contents(directory: Path) -> dict[str, bytes]:
    files = (path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path.read_bytes() for path in files}


def state_of(directory: Path) -> dict[str, bytes]:
    """Returns the files that hold the models and the orders."""
    names = ("fragments/", "first-peer/kept/", "first-peer/best", "orders.log", "run.spec")
    return {name: data for name, data in contents(directory).items() if name.startswith(names)}


@pytest.mark.parametrize("name", SAMPLES)
def test_the_successor_begins_with_the_newest_model_and_its_progress(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    run = restore(name, tmp_path / "sample", monkeypatch)
    peers = [run.directory, *run.root.glob("owner/.local/share/p2pdiloco/nodes/*")]
    marked = [each for each in peers[1:] if (each / ".p2pdiloco-train").exists()]
    furthest = max([run.directory, *marked], key=lambda each: old_log(each).standing())
    old = old_log(run.directory)
    weights, tokens = newest(furthest), old_log(furthest).standing().tokens
    base = [old.initial(each) for each in fragments_of(old.signed.spec)]
    stored = state_of(run.directory)

    signed = run.go_on()

    assert (signed.membership_id, signed.generation) == (old.signed.run_id, 1)
    assert np.array_equal(first_weights(run, signed), weights)
    assert all(map(np.array_equal, base_anchors(run.directory, signed.spec), base, strict=True))
    assert signed.spec.initial_tokens == tokens
    assert signed.spec.end_tokens == old.signed.spec.end_tokens
    assert served_files(signed.spec, run.directory).keys() == {
        file.sha256 for file in listed(signed.spec)
    }
    assert changes_to(read_run_file(run.file), read_owner(run.file), run.directory) == []
    assert state_of(run.directory / "before") == stored
    assert capsys.readouterr().err.count("the run is upgraded") == 1
    assert run.go_on() == signed and "the run is upgraded" not in capsys.readouterr().err


def test_the_orders_the_best_model_and_the_credits_go_on(run: Run) -> None:
    old = old_log(run.directory).signed
    sizes = [each.size for each in fragments_of(old.spec)]
    best, best_weights = read_best(run.directory, sizes)
    members = read_members(run.directory).members
    revoked = [
        each.peer
        for each in members
        if OwnerFiles(run.directory, old).orders().revocation_of(each.peer, each.invite)
    ]

    signed = run.go_on()

    orders = OwnerFiles(run.directory, signed).orders()
    assert revoked == [m.peer for m in members if orders.revocation_of(m.peer, m.invite)] != []
    amendment = orders.amendment_for(1)
    assert amendment and amendment.body.outer_learning_rate == AMENDED_OUTER_RATE
    kept, weights = read_best(run.directory, sizes)
    assert (kept.loss, kept.tokens) == (best.loss, best.tokens)
    assert all(map(np.array_equal, weights, best_weights, strict=True))
    credits = {peer: tokens // len(sizes) for peer, tokens in Tally(run.directory).tokens.items()}
    assert credits == {each.peer: each.tokens_merged for each in members if each.tokens_merged}


@pytest.mark.parametrize("name", ["0.8.0/own-data", "0.8.0/train-unfinished"])
def test_the_owners_node_takes_over_from_the_second_peer_of_train(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = restore(name, tmp_path / "sample", monkeypatch)
    second = run.node("owner")
    remember_options(second, [*remembered_options(second), "--precision=bf16"])
    save_record(second, load_record(second).left())
    before = contents(second)
    counts = [load_usage(second / f"{peer}-traffic.json") for peer in ("node", "bootstrap")]
    credits = {each.name: each.tokens_merged for each in read_members(run.directory).members}

    signed = run.go_on()

    kept = load_kept(run.directory)
    assert (kept.record.limits.threads, kept.record.ended) == (1, None)
    assert sum(kept.usage.values()) == sum(sum(each.values()) for each in counts) > 0
    assert remembered_options(run.directory, LEARNER_OPTIONS_FILE) == ("--precision=bf16",)
    members = read_members(run.directory)
    assert {each.name: each.tokens_merged for each in members.members} == credits
    assert [each.peer for each in members.members if each.name == "owner"] == [members.peer]
    assert Tally(run.directory).tokens[members.peer] > 0
    assert "owner" not in [each.name for each in OwnerFiles(run.directory, signed).read().invites]
    assert contents(second.parent.with_name("earlier-nodes") / second.name) == before
    known = json.loads((run.directory / "peers.json").read_bytes())
    assert known.keys() <= {each.peer for each in members.members}


def test_the_owners_own_data_goes_on_and_counts_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = restore("0.8.0/own-data", tmp_path / "sample", monkeypatch)
    old = OwnerFiles(run.directory, old_log(run.directory).signed).orders().roster
    earlier_shards = contents(run.node("owner") / "run-files/data")

    signed = run.go_on()

    shards = contents(run.directory / "run-files/data")
    assert shards and shards == earlier_shards
    served = served_files(signed.spec, run.directory).values()
    assert served and not any(path.suffix == ".shard" for path in served)
    roster = OwnerFiles(run.directory, signed).orders().roster
    assert [each.size for each in roster.entries] == [each.size for each in old.entries]
    own = [each.peer for each in roster.entries if each.invite == signed.owner]
    assert own == [read_members(run.directory).peer]


def test_a_rollback_that_was_still_to_be_carried_out_decides_the_model(run: Run) -> None:
    old = old_log(run.directory)
    [kept] = KeptStates(kept_folder(run.directory), Scratch(None)).listed()
    weights = np.concatenate([old.kept(kept, each) for each in fragments_of(old.signed.spec)])
    files = OwnerFiles(run.directory, old.signed)
    files.issue(files.orders(), read_owner(run.file), Rollback(kept.targets))
    signed = run.go_on()
    assert np.array_equal(first_weights(run, signed), weights)
    assert signed.spec.initial_tokens == kept.tokens
    take_spec(open_directory(run.node("anna"), None), signed)
    assert lead_to_report(run.node("anna"), signed) is None


def test_a_file_that_describes_another_run_changes_nothing(run: Run) -> None:
    stored = state_of(run.directory)
    run.file.write_text("seed = 99\n" + run.file.read_text().replace("\nseed =", "\n# seed ="))
    with pytest.raises(UserError, match="seed"):
        run.go_on()
    assert state_of(run.directory) == stored


def test_the_run_can_go_on_from_a_member_who_was_ahead(
    run: Run, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    anna = run.node("anna")
    hers, standing = newest(anna), old_log(anna).standing()
    assert standing > old_log(run.directory).standing()
    first = run.go_on()
    take_spec(open_directory(anna, None), first)
    lead = lead_to_report(anna, first)
    assert lead and lead.tokens == standing.tokens - first.spec.initial_tokens
    assert f"send the folder {anna / 'before'} to the owner" in caplog.text
    sent = shutil.copytree(anna / "before", tmp_path / "sent")
    assert not [name for name in contents(sent) if name.endswith((".key", ".shard", ".bin"))]

    second = run.go_on(sent)

    assert (second.membership_id, second.generation) == (first.membership_id, 2)
    assert np.array_equal(first_weights(run, second), hers)
    assert second.spec.initial_tokens == standing.tokens
    assert second.spec.predecessor.base_digests == first.spec.predecessor.base_digests
    assert OwnerFiles(run.directory, second).orders().amendment_for(1)
    assert run.go_on(sent) == second
    take_spec(open_directory(anna, None), second)
    assert lead_to_report(anna, second) is None and np.array_equal(newest(anna / "before"), hers)


def test_only_a_whole_model_of_the_same_run_is_gone_on_from(run: Run, tmp_path: Path) -> None:
    signed = run.go_on()
    [other] = SAMPLES["0.8.0/paced"].glob("anna/.local/share/p2pdiloco/nodes/*")
    partial = shutil.copytree(run.node("anna"), tmp_path / "partial")
    shutil.rmtree(partial / "fragments" / "0001")
    for folder, cause in ((other, "another run"), (partial, "lacks a part"), (tmp_path, "no run")):
        with pytest.raises(UserError, match=cause):
            run.go_on(folder)
    assert read_signed_spec(run.directory) == signed


def test_a_model_that_is_damaged_or_behind_is_not_gone_on_from(run: Run, tmp_path: Path) -> None:
    signed = run.go_on()
    damaged = shutil.copytree(run.node("anna"), tmp_path / "damaged")
    damage_newest(damaged / "fragments" / "0000")
    for folder, cause in ((damaged, "copy it again"), (run.node("bob"), "behind")):
        with pytest.raises(UserError, match=cause):
            run.go_on(folder)
    assert read_signed_spec(run.directory) == signed


def test_the_progress_is_that_of_the_model_that_the_owners_damaged_files_give(run: Run) -> None:
    shutil.rmtree(run.directory / "fragments" / "fallback")
    claimed = old_log(run.directory).standing()
    damage_newest(run.directory / "fragments" / "0000")
    predecessor = run.go_on().spec.predecessor
    assert predecessor.num_merges < claimed.num_merges and predecessor.tokens < claimed.tokens


def damage_newest(folder: Path) -> None:
    newest_version = max(path.stem for path in folder.glob("0*"))
    for path in folder.glob(f"{newest_version}.*"):
        path.write_bytes(path.read_bytes()[:-4] + b"????")


def test_the_owners_directory_holds_the_successors_model_before_its_peer_has_run(run: Run) -> None:
    hers = newest(run.node("anna"))
    run.go_on()
    signed = run.go_on(run.node("anna"))
    exported, anchors = current_model(signed.spec, run.directory, newest=True)
    assert np.array_equal(np.concatenate(anchors), hers)
    assert exported.tokens == signed.spec.initial_tokens


def test_a_backup_that_a_member_has_named_before_is_left_alone_and_never_to_be_sent(
    run: Run, caplog: pytest.LogCaptureFixture
) -> None:
    anna = run.node("anna")
    backup = shutil.copytree(anna, run.root / "backup").rename(anna / "before")
    saved = contents(backup)
    take_spec(open_directory(anna, None), run.go_on())
    assert contents(backup) == saved and earlier_folders(anna) == [anna / "before-2"]
    assert f"send the folder {anna / 'before-2'} to" in caplog.text


class Killed(BaseException):
    """Stands for kill -9."""


@contextmanager
def failing_at(number: int, error: BaseException) -> Iterator[list[int]]:
    """Makes every change of a folder fail from the one with this number on, and counts them."""
    calls = [0]

    def failing(real):
        def call(*arguments, **options):
            calls[0] += 1
            if calls[0] > number:
                raise error
            return real(*arguments, **options)

        return call

    names = ["replace", "rename", "mkdir"]
    if isinstance(error, Killed):  # A full disk still lets files be deleted.
        names += ["unlink", "rmdir"]
    with pytest.MonkeyPatch.context() as patch:
        for name in names:
            patch.setattr(os, name, failing(getattr(os, name)))
        yield calls


FULL = OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("peer", "error"),
    [
        pytest.param("anna", Killed(), id="anna-kill"),
        pytest.param("anna", FULL, id="anna-full"),
        pytest.param("owner", Killed(), id="owner-kill"),
        pytest.param("owner", FULL, id="owner-full", marks=pytest.mark.exhaustive),
    ],
)
def test_a_failure_at_any_step_loses_nothing_and_the_next_start_completes_the_change(
    peer: str, error: BaseException, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "fsync", lambda _descriptor: None)  # It only takes time here.
    reference = restore(AMENDED, tmp_path / "reference", monkeypatch)
    stored = state_of(reference.directory if peer == "owner" else reference.node(peer))
    signed = reference.go_on()

    def start(run: Run) -> Path:
        if peer == "owner":
            run.go_on()
            return run.directory
        enter_next_run(run.node(peer))
        node_dir = open_directory(run.node(peer), None)
        if node_dir.spec() is None:
            take_spec(node_dir, signed)
        return node_dir.directory

    expected = state_of(start(reference))
    for number in count():
        run = restore(AMENDED, tmp_path / "sample", monkeypatch)
        with failing_at(number, error) as calls, suppress(Killed, P2PDilocoError):
            start(run)
        directory = start(run)
        assert state_of(directory) == expected, number
        assert state_of(directory / "before") == stored, number
        assert not list(directory.glob(".p2pdiloco-next*")), number
        shutil.rmtree(run.root)
        if calls[0] <= number:
            break
    assert number > 10


def test_status_says_to_restart_a_peer_that_still_runs_the_old_run(
    run: Run, capsys: pytest.CaptureFixture[str]
) -> None:
    with lock_directory(run.directory):
        assert show_saved(run_of(run.directory), as_json=False) == 0
    assert "another version of p2pdiloco" in capsys.readouterr().out


def test_status_raises_no_alarm_while_the_run_is_upgraded(
    run: Run, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    rename = os.replace

    def look_and_rename(*arguments: Any, **options: Any) -> None:
        assert show_saved(run_of(run.directory), as_json=True) == 0
        rename(*arguments, **options)

    monkeypatch.setattr(os, "replace", look_and_rename)
    run.go_on()
    sentences = {json.loads(line)["sentence"] for line in capsys.readouterr().out.splitlines()}
    assert sentences == {"The run is being upgraded to this release, and has no page yet."}


@pytest.mark.parametrize("was_running", [False, True])
def test_no_command_offers_the_earlier_run_beside_its_successor(
    was_running: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = restore("0.8.0/train-unfinished", tmp_path / "sample", monkeypatch)
    if was_running:
        with lock_directory(run.node("owner")):
            run.go_on()
        assert run.node("owner").exists()
    signed = run.go_on()

    for wanted in (None, "run", signed.membership_id[:8]):
        chosen = choose_run(wanted, Need.ANY, Purpose.CHANGE)
        assert (chosen.id, chosen.note) == (signed.run_id, "")
        assert [peer.directory for peer in chosen.peers] == [run.directory]
    with pytest.raises(NoRunError, match="no run was joined"):
        choose_run(None, Need.NODE, Purpose.START)
