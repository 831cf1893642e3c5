"""Stored merges are replayed, so today's code must compute the same bits as the last release."""

import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness.released_code import LAST_RELEASE, ROOT, is_in_history, unpack_release


@pytest.mark.slow
@pytest.mark.skipif(not is_in_history(LAST_RELEASE), reason="needs the repository's history")
def test_payloads_states_and_error_buffers_are_those_of_the_last_release(tmp_path: Path) -> None:
    script = [sys.executable, str(ROOT / "tests" / "fixtures" / "merge_fingerprints.py")]
    release = unpack_release(LAST_RELEASE, tmp_path)
    released = subprocess.check_output([*release.wrapper, *script], text=True)
    assert released and subprocess.check_output(script, text=True) == released
