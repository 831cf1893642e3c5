"""An export takes the newest model of its run, and says so if that is not the final one."""

import json
from pathlib import Path

import pytest
from saved_runs import SavedRun

from p2pdiloco.protocol.signed.orders import Amendment, Finish
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import EvaluatedModel, best_path
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import HISTORY_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.files.evaluation_history import EvaluationHistory
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MemberEntry
from p2pdiloco_daemon.storage.files import lock_directory, write_json
from p2pdiloco_daemon.storage.local_runs import run_of
from p2pdiloco_daemon.storage.replay import saved_heads
from p2pdiloco_daemon.workflows.export import checkpoint
from p2pdiloco_daemon.workflows.export.freshness import newest_peer, why_not_final
from p2pdiloco_daemon.workflows.export.saved_models import Exported

pytestmark = pytest.mark.usefixtures("data")


def newest(directory: Path) -> Path:
    return newest_peer(run_of(directory)).directory


def doubt(directory: Path) -> str | None:
    run = run_of(directory)
    return why_not_final(run.peers[0], run)


def test_the_peer_with_more_merges_wins_and_among_equals_the_bootstrap_peer() -> None:
    run = SavedRun.named("a")
    SavedRun.named("another").bootstrap_peer(9)
    node, bootstrap_peer = run.node(3), run.bootstrap_peer(4)
    assert newest(node) == bootstrap_peer and f"a newer one with --from {bootstrap_peer}" in doubt(
        node
    )
    assert newest(run.node(4)) == bootstrap_peer
    assert newest(run.node(5)) == node and f"--from {node}" in doubt(bootstrap_peer)


def test_the_end_and_a_rollback_outrank_more_merges() -> None:
    ended, undone = SavedRun.named("a"), SavedRun.named("b")
    node, bootstrap_peer = ended.node(12), ended.bootstrap_peer(10, is_confirmed=True)
    assert newest(node) == bootstrap_peer and "export the final one with" in doubt(node)
    assert doubt(bootstrap_peer) is None
    node, bootstrap_peer = undone.node(10, "finished"), undone.bootstrap_peer(2, epoch=1)
    assert newest(node) == bootstrap_peer and "a newer one" in doubt(node)


def test_what_the_owners_node_has_finished_alone_is_not_the_final_model() -> None:
    run = SavedRun.named("a")
    node, bootstrap_peer = run.node(12, "finished"), run.bootstrap_peer(10, is_confirmed=True)
    assert newest(node) == bootstrap_peer
    (node / "node.json").write_text(json.dumps({"core": {"partners": [["a", "anna", 2]]}}))
    run.bootstrap_peer(12, is_finished=True, is_confirmed=False)
    assert "no member has confirmed" in doubt(newest(node))


@pytest.mark.parametrize(
    ("seen_as", "partners", "is_final"),
    [
        (["agreed", "confirmed"], [["a", "anna", 2]], True),
        (["agreed"], [], True),
        (["agreed"], [["a", "anna", 2]], False),
        ([], [], False),
    ],
)
def test_a_members_model_is_final_only_if_it_is_confirmed(
    seen_as: list[str], partners: list[object], is_final: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    node = SavedRun.named("a").node(10, "finished")
    digests = [head.digest for head in saved_heads(node)]
    core = {**dict.fromkeys(seen_as, digests), "partners": partners}
    (node / "node.json").write_text(json.dumps({"core": core}))
    assert main(["status", "--json"]) == 0
    status = json.loads(capsys.readouterr().out)
    assert status["state"] == "finished"
    assert status["completion"]["is_final"] == is_final
    for words in (doubt(node) or "", status["sentence"]):
        assert (f"p2pdiloco join --dir {node}" in words) != is_final


@pytest.mark.parametrize("saved", ['{"core": {"confirmed": ["another"]}}', '{"core": 1}', "{"])
def test_a_stale_or_damaged_confirmation_does_not_count(saved: str) -> None:
    node = SavedRun.named("a").node(10, "finished")
    (node / "node.json").write_text(saved)
    assert "may not be the final model" in doubt(node)


def test_a_model_is_not_final_if_the_nodes_last_agreement_is_about_another() -> None:
    node = SavedRun.named("a").node(10, "finished")
    core = {"confirmed": [head.digest for head in saved_heads(node)], "agreed": ["another"]}
    (node / "node.json").write_text(json.dumps({"core": core}))
    assert "may not be the final model" in doubt(node)


def test_a_damaged_directory_does_not_hide_a_sound_one() -> None:
    run = SavedRun.named("a")
    node, bootstrap_peer = run.node(5), run.bootstrap_peer(4)
    (node / "run.spec").write_text("damaged")
    assert newest(bootstrap_peer) == bootstrap_peer and "(40 %" in doubt(bootstrap_peer)


def test_an_unfinished_model_is_told_with_its_share_and_what_to_do() -> None:
    bootstrap_peer = SavedRun.named("a").bootstrap_peer(
        4, members=(MemberEntry(peer="a", is_alive=True),)
    )
    assert "not the final model of the run (40 %, 400 of 1,000 tokens merged)" in doubt(
        bootstrap_peer
    )
    assert "restart the bootstrap peer" in doubt(bootstrap_peer)
    with lock_directory(bootstrap_peer):
        assert "the run continues" in doubt(bootstrap_peer)
    with lock_directory(bootstrap_peer := SavedRun.named("b").bootstrap_peer(4)):
        assert "have one of them run `p2pdiloco join`" in doubt(bootstrap_peer)
    assert "(30 %" in doubt(SavedRun.named("c").node(3, "left"))
    assert "no end set" in doubt(SavedRun.named("d", end={}).node(3))


def test_a_bootstrap_peer_that_has_finished_alone_may_have_missed_the_end() -> None:
    run = SavedRun.named("a")
    run.order(run.bootstrap_peer(4), Finish())
    assert "no member has confirmed" in doubt(
        run.bootstrap_peer(4, is_finished=True, is_confirmed=False)
    )
    assert doubt(run.bootstrap_peer(4, is_finished=True, is_confirmed=True)) is None


def test_the_owners_own_learner_continues_a_run_only_until_its_end() -> None:
    run = SavedRun.named("a")
    members = (MemberEntry(peer="owner", is_alive=True), MemberEntry(peer="anna"))
    directory = run.bootstrap_peer(4, peer="owner", members=members)
    with lock_directory(directory):
        assert "the run continues" in doubt(directory)
        run.order(directory, Finish())
        assert "its 1 member may hold a newer one" in doubt(directory)


def test_a_finished_model_is_not_final_once_the_end_is_moved() -> None:
    run = SavedRun.named("a")
    assert doubt(node := run.node(10, "finished")) is None
    run.order(run.bootstrap_peer(10), Amendment(end_tokens=2000))
    assert "(50 %" in doubt(node)


def test_the_share_of_a_gossiping_node_is_that_of_its_tally() -> None:
    node = SavedRun.named("a", "gossip").node(1)
    (node / "node.json").write_text(json.dumps({"core": {"tally": [[1, 300], [2, 400]]}}))
    assert "(70 %" in doubt(node)


@pytest.mark.parametrize("best", [False, True])
def test_export_names_its_run_and_warns(
    best: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monday, tuesday = SavedRun.named("monday"), SavedRun.named("tuesday")
    monday.bootstrap_peer(10, is_confirmed=True), monday.node(10, "finished")
    best_path(bootstrap_peer := tuesday.bootstrap_peer(4)).touch()
    scored = EvaluatedModel(versions=(3,), digests=(), tokens=300, loss=1.0) if best else None
    exported = Exported((4,), scored, is_state_dict=True)
    monkeypatch.setattr(checkpoint, "export_checkpoint", lambda *_, **__: exported)
    assert main(["export", str(tmp_path / "out"), *["--best"] * best]) == 0
    out, err = capsys.readouterr()
    assert f"written from {bootstrap_peer}" in out and err.startswith(
        f"run {tuesday}, the one started"
    )
    assert "warning: this is not the final model of the run (40 %" in err
    assert main(["export", str(tmp_path / "out"), "--run", "monday"]) == 0
    assert capsys.readouterr().err == f"run {monday}\n"


@pytest.mark.parametrize(
    ("merges", "beaten", "flags", "is_best"),
    [(10, 10, [], True), (10, 10, ["--newest"], False), (10, 9, [], False), (4, 4, [], False)],
)
def test_export_takes_the_best_model_only_for_a_final_one_that_it_has_beaten(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    merges: int,
    beaten: int,
    flags: list[str],
    is_best: bool,
) -> None:
    def export(*_: object, best: bool, **__: object) -> Exported:
        assert best == is_best
        return Exported((4,), is_state_dict=True)

    best_path(bootstrap_peer := SavedRun.named("a").bootstrap_peer(merges)).touch()
    write_json(bootstrap_peer / HISTORY_FILE, EvaluationHistory(beaten=(0, beaten)))
    monkeypatch.setattr(checkpoint, "export_checkpoint", export)
    assert main(["export", str(tmp_path / "out"), *flags]) == 0
    assert ("an earlier model" in capsys.readouterr().out) == is_best
