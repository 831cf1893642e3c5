"""What auditors may fetch is bounded, and only proofs outlive the process."""

from pathlib import Path

import pytest

from p2pdiloco.optim.fragment_state import payload_digest
from p2pdiloco.protocol.signed.lineage import REVERT_DEPTH
from p2pdiloco_daemon.storage import audit_files
from p2pdiloco_daemon.storage.audit_files import BATCHES_MAX, AuditFiles


def batch(*numbers: int) -> dict[str, bytes]:
    return {payload_digest(payload): payload for payload in (b"%04d" % n for n in numbers)}


def kept(files: AuditFiles) -> list[int]:
    return [n for n in range(100) if files.read(*batch(n))]


def test_inputs_stay_as_long_as_their_merge_can_be_undone(tmp_path: Path) -> None:
    files = AuditFiles(tmp_path)
    files.keep(1, 1, batch(0, 99))
    for version in range(20):
        files.keep(0, version, batch(version))
    assert kept(files) == [0, *range(20 - REVERT_DEPTH, 20), 99]


def test_reopened_rounds_and_large_inputs_push_older_ones_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = AuditFiles(tmp_path)
    for opening in range(50):
        files.keep(0, 1, batch(opening))
    assert kept(files) == [*range(50 - BATCHES_MAX, 50)]
    monkeypatch.setattr(audit_files, "RECENT_BYTES_MAX", 7)
    files.keep(1, 1, batch(60, 61))
    assert kept(files) == [60, 61]


def test_a_restart_keeps_only_the_proofs_that_the_core_holds(tmp_path: Path) -> None:
    files = AuditFiles(tmp_path)
    files.keep(0, 1, batch(0))
    for number, name in enumerate(("held", "forgotten", "dropped"), 1):
        files.keep_proof(name, batch(number))
    files.drop_proof("dropped")
    assert kept(files) == [0, 1, 2]
    (files := AuditFiles(tmp_path)).clean({"held"})
    assert kept(files) == [1]


def test_a_damaged_proof_is_not_served(tmp_path: Path) -> None:
    AuditFiles(tmp_path).keep_proof("record", batch(1))
    (tmp_path / "proofs" / "record").joinpath(*batch(1)).write_bytes(b"rot")
    assert AuditFiles(tmp_path).find(*batch(1)) is None
