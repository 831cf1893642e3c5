"""A member takes only the owner's result, and only for the model that it holds."""

from pathlib import Path

import pytest
from saved_runs import SavedRun

from p2pdiloco.errors import PeerError
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.status.whole_run import ResultSummary
from p2pdiloco_daemon.storage.exports import export_command
from p2pdiloco_daemon.storage.replay import saved_heads
from p2pdiloco_daemon.training.run_result import (
    RESULT_FILE,
    Result,
    SignedResult,
    saved_result,
    write_result,
)


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SavedRun:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    return SavedRun.named("chats")


def result_of(run: SavedRun, node: Path) -> Result:
    end = tuple(head.digest for head in saved_heads(node))
    summary = ResultSummary(before=2.0, after=1.0)
    return Result(run_id=run.signed.run_id, end=end, num_merges=1, tokens=100, summary=summary)


def test_a_result_holds_until_the_run_goes_on(run: SavedRun) -> None:
    node = run.node(num_merges=1)
    result = result_of(run, node)
    write_result(node, SignedResult.of(result, run.owner))
    assert saved_result(node, run.signed) == result
    assert saved_result(run.node(num_merges=2), run.signed) is None


@pytest.mark.parametrize("fault", ["stranger", "edited", "other run", "no signature"])
def test_only_what_the_owner_has_signed_for_this_run_counts(run: SavedRun, fault: str) -> None:
    node = run.node()
    result = result_of(run, node)
    signed = SignedResult.of(result, run.owner)
    forged = {
        "stranger": SignedResult.of(result, Identity.generate()),
        "edited": signed.model_copy(update={"text": signed.text.replace("1.0", "0.1")}),
        "other run": SignedResult.of(result.model_copy(update={"run_id": "other"}), run.owner),
        "no signature": signed.model_copy(update={"signature": "xyz"}),
    }[fault]
    with pytest.raises(PeerError):
        forged.verified(run.signed.owner, run.signed.run_id)
    write_result(node, forged)
    assert saved_result(node, run.signed) is None


def test_a_result_that_is_cut_off_counts_as_missing(run: SavedRun) -> None:
    node = run.node()
    (node / RESULT_FILE).write_text('{"text": "')
    assert saved_result(node, run.signed) is None


def test_a_hint_names_the_run_wherever_that_finds_the_node(run: SavedRun, tmp_path: Path) -> None:
    run_id = run.signed.run_id
    name = run.signed.spec.name
    assert export_command(run.node(), run_id) == f"p2pdiloco export model --run {name}"
    assert export_command(tmp_path / "my node", run_id).endswith(f"--from '{tmp_path}/my node'")
