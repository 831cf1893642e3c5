"""The directories that real daemons of earlier releases have left give the models that they had.

`tests/fixtures/record_release.py` has stored them, without their private keys.
"""

import json
import re
import shutil
from pathlib import Path

import pytest
from released_samples import FIXTURES
from saved_runs import export_to

from benchmarks.harness.released_code import COMMITS
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco_bootstrap.membership.certificate import check_certificate, unpack_certificate
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.limits.record import load_kept
from p2pdiloco_daemon.member.saved_progress import node_progress, read_progress
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.storage.directories import node_directory
from p2pdiloco_daemon.storage.exports import EXPORTS_FILE
from p2pdiloco_daemon.storage.local_runs import LocalPeer
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.storage.order_file import load_orders
from p2pdiloco_daemon.upgrade.old_log import OldLog
from p2pdiloco_daemon.upgrade.old_spec import read_old_spec

SPECS = sorted(FIXTURES.glob("*/*.spec"))


@pytest.fixture(params=COMMITS)
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    without_samples = shutil.ignore_patterns("samples")
    return shutil.copytree(FIXTURES / request.param, tmp_path / "stored", ignore=without_samples)


def newest_versions(log: OldLog) -> list[int]:
    return [log.newest(each)[0].version for each in fragments_of(log.signed.spec)]


@pytest.mark.parametrize("path", SPECS, ids=lambda path: f"{path.parent.name}/{path.stem}")
def test_the_spec_of_each_release_can_be_looked_at(path: Path, tmp_path: Path) -> None:
    shutil.copy(path, tmp_path / "run.spec")
    old = read_old_spec(tmp_path)
    assert old and old.membership_id == old.run_id and old.generation == 0
    assert len(fragments_of(old.spec)) == old.values["sync"]["num_fragments"]


def test_a_spec_that_its_owner_has_not_signed_is_no_old_spec(tmp_path: Path) -> None:
    packed = SPECS[0].read_bytes()
    (tmp_path / "run.spec").write_bytes(packed.replace(b'"seed":', b'"sees":'))
    assert b'"seed":' in packed and read_old_spec(tmp_path) is None


@pytest.mark.parametrize("peer", ["member", "boot"])
def test_the_log_gives_the_model_that_the_peer_reported(
    stored: Path, peer: str, caplog: pytest.LogCaptureFixture
) -> None:
    reported = json.loads((stored / "status.json").read_text())["fragments"]
    log = OldLog.open(stored / peer)
    assert log
    for fragment, known in zip(fragments_of(log.signed.spec), reported, strict=True):
        position, _ = log.newest(fragment)
        assert position.version == known["version"] > 0
        assert position.digest.startswith(known["digest"])
    assert log.standing().num_merges == sum(known["version"] for known in reported)
    assert log.standing().tokens == min(known["merged_tokens"] for known in reported)
    assert not caplog.text


def test_a_damaged_merge_ends_the_replay_with_a_warning(
    stored: Path, caplog: pytest.LogCaptureFixture
) -> None:
    log = OldLog.open(stored / "member")
    assert log
    before = newest_versions(log)
    for snapshot in sorted((stored / "member/fragments/0000").glob("*.snapshot"))[1:]:
        snapshot.write_bytes(snapshot.read_bytes()[:-1] + b"?")
    last = max((stored / "member/fragments/0000").glob("*.merge"))
    last.write_bytes(last.read_bytes()[:-1] + b"?")
    assert newest_versions(log) == [before[0] - 1, *before[1:]]
    assert f"{last} is damaged" in caplog.text


def test_a_member_keeps_its_certificate_name_and_limits(stored: Path) -> None:
    node_dir = open_directory(stored / "member", None)
    [member] = read_members(stored / "boot").members
    certificate = unpack_certificate((node_dir.directory / "certificate.bin").read_bytes())
    check_certificate(certificate, node_dir.membership_id, node_dir.owner, member.peer)
    kept = load_kept(node_dir.directory)
    assert kept.record.name == member.name == "anna"
    assert kept.record.limits.upload_bits_per_s == 50e6 and kept.usage


def test_the_model_is_exported_and_the_directory_stays_as_it_is(
    stored: Path, tmp_path: Path
) -> None:
    def contents() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in stored.rglob("*") if path.is_file()}

    before = contents()
    assert main(["export", str(tmp_path / "model"), "--from", str(stored / "member")]) == 0
    (stored / "member" / EXPORTS_FILE).unlink()  # The record of exports is all that is added.
    assert (tmp_path / "model" / "model.safetensors").exists() and contents() == before


def test_a_run_is_listed_and_can_be_removed_once_it_is_exported(
    stored: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    node = shutil.copytree(stored / "member", node_directory("old"))
    assert main(["runs", "--json"]) == 0
    [listed] = json.loads(capsys.readouterr().out)
    assert listed["model"] and listed["data"] and listed["num_bytes"]
    assert main(["remove", listed["name"]]) == 2
    export_to(tmp_path / "model", node, node_progress(node).num_merges)
    assert main(["remove", listed["name"]]) == 0
    assert not (node / "fragments").exists()


def test_no_file_is_a_key_or_names_a_folder_of_the_recording_machine(stored: Path) -> None:
    for path in filter(Path.is_file, stored.rglob("*")):
        assert path.suffix != ".key"
        assert not re.search(rb"/(tmp|home|root|work|Users|var)/", path.read_bytes()), path


@pytest.mark.parametrize(
    ("others", "is_final"), [({}, True), ({"agreed": ["another"]}, False), ({"agreed": []}, False)]
)
def test_a_finished_node_that_saved_only_its_confirmation_is_final(
    others: dict[str, list[str]], is_final: bool, tmp_path: Path
) -> None:
    (recorded,) = FIXTURES.glob("0.8.0/samples/train-finished/anna/.local/share/p2pdiloco/nodes/*")
    node = shutil.copytree(recorded, tmp_path / "node")
    saved = json.loads((node / "node.json").read_text())
    del saved["core"]["agreed"]
    saved["core"] |= others
    (node / "node.json").write_text(json.dumps(saved))
    signed = read_old_spec(node)
    assert signed
    progress = read_progress(LocalPeer.read(node), signed.spec, load_orders(node, signed), True)
    assert progress.has_finished and progress.is_final == is_final
