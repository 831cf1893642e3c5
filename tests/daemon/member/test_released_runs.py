"""The directories that real daemons of earlier releases have left still open.

`tests/fixtures/record_release.py` has stored them, without their private keys.
"""

import asyncio
import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from benchmarks.harness.released_code import COMMITS
from p2pdiloco_bootstrap.membership.certificate import check_certificate, unpack_certificate
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.limits.files import load_kept
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.training.assembly import open_storage
from p2pdiloco_daemon.training.memory.estimates import plan_write_cache
from p2pdiloco_daemon.training.shell.restore import restore_node

FIXTURES = Path(__file__).parents[2] / "fixtures"


@pytest.fixture(params=COMMITS)
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    without_samples = shutil.ignore_patterns("samples")
    return shutil.copytree(FIXTURES / request.param, tmp_path / "stored", ignore=without_samples)


@pytest.mark.parametrize("peer", ["member", "boot"])
def test_a_peer_resumes_with_the_model_and_ledger_that_it_had(
    stored: Path, peer: str, caplog: pytest.LogCaptureFixture
) -> None:
    reported = json.loads((stored / "status.json").read_text())
    ledger = json.loads((stored / peer / "node.json").read_text())["core"]["ledger"]
    node_dir = open_directory(stored / "member", None)
    signed = node_dir.checked((stored / peer / "run.spec").read_bytes())
    is_observer = peer == "boot"
    peer_id = read_members(stored / "boot").peer if is_observer else reported["peer_id"]
    identity = SimpleNamespace(peer_id=peer_id)

    async def resume() -> None:
        with (
            ThreadPoolExecutor(1) as worker,
            open_storage(
                signed.spec, stored / peer, worker, plan_write_cache(signed.spec)
            ) as storage,
        ):
            node = restore_node(storage, signed, identity, node_dir, 0.0, is_observer=is_observer)
            for fragment in reported["fragments"]:
                state = storage.replica.state(fragment["index"])
                assert state and state.version == fragment["version"] > 0
                assert state.digest.startswith(fragment["digest"])
            assert node.save()["ledger"]["processed"] == ledger["processed"]

    asyncio.run(resume())
    assert not caplog.text


def test_a_member_keeps_its_certificate_name_and_limits(stored: Path) -> None:
    node_dir = open_directory(stored / "member", None)
    [member] = read_members(stored / "boot").members
    certificate = unpack_certificate((node_dir.directory / "certificate.bin").read_bytes())
    check_certificate(certificate, node_dir.run_id, node_dir.owner, member.peer)
    kept = load_kept(node_dir.directory)
    assert kept.record.name == member.name == "anna"
    assert kept.record.limits.upload_bits_per_s == 50e6 and kept.usage


def test_the_model_is_exported(stored: Path, tmp_path: Path) -> None:
    assert main(["export", str(tmp_path / "model"), "--from", str(stored / "member")]) == 0
    assert (tmp_path / "model" / "model.safetensors").exists()


def test_no_file_is_a_key_or_names_a_folder_of_the_recording_machine(stored: Path) -> None:
    for path in filter(Path.is_file, stored.rglob("*")):
        assert path.suffix != ".key"
        assert not re.search(rb"/(tmp|home|root|work|Users|var)/", path.read_bytes()), path
