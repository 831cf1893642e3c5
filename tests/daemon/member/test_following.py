"""What `join --follow` takes along from one run to the next, without a network."""

import asyncio
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from costly_cases import exhaustive
from saved_runs import END_TOKENS, MERGE_TOKENS, SavedRun

from p2pdiloco.errors import ShortageError, UserError
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite
from p2pdiloco_bootstrap.membership.rendezvous import Answer, Offer, Rendezvous
from p2pdiloco_daemon.cli.join import parse_options
from p2pdiloco_daemon.limits.record import ControlState, SetAside, load_record, save_record
from p2pdiloco_daemon.member.claim import Claim, claim_node
from p2pdiloco_daemon.member.following.node_chain import NextNode, prepare_next_node
from p2pdiloco_daemon.member.following.offers import (
    OfferedRun,
    TrafficError,
    next_run,
    offered_runs,
    pass_over,
    wanted_run,
)
from p2pdiloco_daemon.member.following.waiting import is_between_runs
from p2pdiloco_daemon.member.into_ollama import (
    is_in_ollama,
    note_in_ollama,
    ollama_step,
    put_into_ollama,
)
from p2pdiloco_daemon.status.whole_run import ResultSummary
from p2pdiloco_daemon.storage.local_runs import LocalPeer
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.storage.removal import remove_run
from p2pdiloco_daemon.storage.replay import saved_heads
from p2pdiloco_daemon.system.private_text import private
from p2pdiloco_daemon.system.sensors import this_machine
from p2pdiloco_daemon.training.run_result import Result, SignedResult, write_result

RENDEZVOUS = Rendezvous(Identity.generate().peer_id, 8620)
FIRST, SECOND, THIRD = (digit * 32 for digit in "123")


@pytest.fixture(autouse=True)
def _home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)


def invite_to(membership_id: str, rendezvous: Rendezvous | None = RENDEZVOUS) -> str:
    owner, key = Identity.generate(), Identity.generate()
    address = f"/ip4/127.0.0.1/tcp/1/p2p/{owner.peer_id}"
    expires_at = time.time() + 3600
    return make_invite(owner, membership_id, [address], expires_at, key, rendezvous=rendezvous)


def join(*words: str) -> Claim:
    """Claims a directory as `join` does, and releases it."""
    options = parse_options([*words, "--listen=127.0.0.1", "--no-upnp", "--port=0"])
    claim = claim_node(options, this_machine())
    assert claim
    claim.fds.close()
    save_record(claim.options.directory, claim.state.record)
    return claim


def choice(claim: Claim, *offers: Offer) -> OfferedRun | None:
    node_dir = open_directory(claim.options.directory, None)
    runs = offered_runs(Answer(is_member=True, offers=offers), node_dir)
    return wanted_run(runs, node_dir, claim.state.set_aside)


def move_on(claim: Claim, membership_id: str) -> NextNode:
    run = choice(claim, Offer(invite=invite_to(membership_id), is_open=True))
    assert run
    node = prepare_next_node(run, claim.options, claim.state)
    assert node.lock
    with closing(node.lock):
        return node


def finish(directory: Path) -> None:
    save_record(directory, replace(load_record(directory), ended="finished"))


def give_result(run: SavedRun, node: Path) -> None:
    end = tuple(head.digest for head in saved_heads(node))
    summary = ResultSummary()
    result = Result(run_id=run.signed.run_id, end=end, num_merges=1, tokens=100, summary=summary)
    write_result(node, SignedResult.of(result, run.owner))


def entered(node: Path, state: ControlState, *served: str) -> str | None:
    """Returns the run that a waiting node enters while the owner serves these, or is offline."""
    offers = tuple(Offer(invite=invite_to(each), is_open=each == SECOND) for each in served)
    answer = Answer(is_member=True, offers=offers) if served else None
    run = next_run(answer, open_directory(node, None), state)
    return run.membership_id if run else None


@pytest.mark.parametrize("has_dir", [False, True])
def test_the_next_run_gets_her_limits_but_neither_her_data_nor_her_consent(
    tmp_path: Path, has_dir: bool
) -> None:
    (tmp_path / "diary.txt").touch()
    words = [invite_to(FIRST), "--follow", "--upload=5mbit", "--device=cpu", "--system=Hi"]
    words += ["--credit"]
    words += [f"--data={tmp_path}/diary.txt", f"--allow-code={'a' * 12}"]
    words += [f"--dir={tmp_path}/node"] if has_dir else []
    first = join(*words)

    second = move_on(first, SECOND).options
    typed_again = join(*words).options

    assert second.directory.parent == first.options.directory.parent
    assert load_record(second.directory).limits == first.state.record.limits
    assert typed_again.directory == second.directory
    for options in (second, typed_again):
        assert (options.follow, options.device) == (True, "cpu")
        assert (options.invite, options.data, options.set) == (None, (), ())
        assert (options.allow_code, options.credit) == (None, False)


def test_a_run_that_she_joins_by_hand_has_her_limits_too() -> None:
    first = join(invite_to(FIRST), "--hours=22:00-07:00", "--upload=5mbit")

    limits = join(invite_to(SECOND), "--upload=none").state.record.limits

    assert limits == replace(first.state.record.limits, upload_bits_per_s=None)


def test_only_a_join_with_the_flag_waits_for_the_next_run() -> None:
    directory = join(invite_to(FIRST), "--follow").options.directory
    for words, waits in ((["--follow"], True), ([], False)):
        finish(directory)
        claim = join(*words)
        assert is_between_runs(claim.options, claim.state, FIRST) == waits


def test_a_result_that_is_not_in_ollama_yet_comes_before_the_wait() -> None:
    finish(join(invite_to(FIRST), "--follow", "--ollama=hers").options.directory)

    claim = join("--follow")

    assert not is_between_runs(claim.options, claim.state, FIRST)


def test_the_final_model_goes_into_ollama_once_and_the_result_once_more() -> None:
    run = SavedRun.named("chats")
    node = run.node(ended="finished")
    assert not is_in_ollama(node)
    note_in_ollama(node)
    assert is_in_ollama(node)

    give_result(run, node)

    assert not is_in_ollama(node)
    note_in_ollama(node)
    assert is_in_ollama(node)


@pytest.mark.slow
@pytest.mark.parametrize("flags", [["--follow"], exhaustive([])])
def test_the_page_and_the_hint_after_a_failure_have_the_name_in_ollama(
    flags: list[str], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("PATH", "")
    run = SavedRun.named("chats")
    node = run.node(num_merges=END_TOKENS // MERGE_TOKENS, ended="finished")
    options = parse_options([f"--dir={node}", "--ollama=hers", *flags])
    name = f"hers:chats-{run.signed.run_id[:8]}" if flags else "hers"

    assert asyncio.run(put_into_ollama(options)) == 2

    assert f"to try again: p2pdiloco export --run chats --ollama {name}\n" in caplog.text
    step = ollama_step(run.signed, options)
    assert step and step.command == f"ollama run {name}"


def test_a_missing_result_is_asked_for_once_each_time_that_its_run_is_served() -> None:
    run = SavedRun.named("chats")
    node, own, state = run.node(ended="finished"), run.signed.run_id, ControlState()

    assert entered(node, state, own, SECOND) == SECOND
    assert [entered(node, state, own) for _ in range(2)] == [own, None]
    assert entered(node, state) is None
    assert entered(node, state, own) == own


def test_a_run_is_not_entered_again_if_it_has_its_result_or_was_left_or_removed() -> None:
    runs = [SavedRun.named(name) for name in ("done", "left", "removed")]
    ends = ("finished", "left", "finished")
    done, _, removed = (run.node(ended=end) for run, end in zip(runs, ends, strict=True))
    give_result(runs[0], done)
    remove_run(LocalPeer.read(removed), ())

    assert entered(done, ControlState(), *(run.signed.run_id for run in runs)) is None


def test_follow_refuses_what_cannot_lead_to_another_run(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="made for you by name"):
        join(invite_to(FIRST, rendezvous=None), "--follow")
    with pytest.raises(UserError, match="--stay"):
        join(invite_to(FIRST), "--follow", "--stay")
    assert not list(tmp_path.iterdir())


def test_a_run_that_is_finished_ending_or_set_aside_is_not_taken() -> None:
    claim = join(invite_to(FIRST), "--follow")
    finish(claim.options.directory)
    own, second, third = (Offer(invite=invite_to(m), is_open=True) for m in (FIRST, SECOND, THIRD))
    claim.state.set_aside[SECOND] = SetAside("It is too large.", retry_at=None)

    assert choice(claim, own, second, third.model_copy(update={"is_open": False})) is None
    run = choice(claim, own, second, third)
    assert run and run.membership_id == THIRD


def test_an_offer_cannot_choose_its_directory() -> None:
    claim = join(invite_to(FIRST), "--follow")

    assert choice(claim, Offer(invite=invite_to("../../.ssh"), is_open=True)) is None


@pytest.mark.parametrize(
    ("error", "is_tried_again"),
    [
        (ShortageError("too little memory", "free_memory"), True),
        (TrafficError("too much traffic"), True),
        (UserError(f"a row cannot be read: {private('my diary')}"), False),
    ],
)
def test_only_a_shortage_is_tried_again_and_no_reason_quotes_the_data(
    tmp_path: Path, error: Exception, is_tried_again: bool
) -> None:
    state = ControlState()

    pass_over(state, FIRST, tmp_path, ExceptionGroup("node", [error]))

    assert (state.set_aside[FIRST].retry_at is not None) == is_tried_again
    assert "diary" not in state.set_aside[FIRST].reason
