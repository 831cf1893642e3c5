"""Every model in the samples of a release is exported with the weights that the release wrote.

`tests/network/test_continued_samples.py` goes on with their runs.
"""

import re
from pathlib import Path

import pytest
from portable_rounding import portable_rounding
from released_samples import read_sample, restore_sample, stored_samples, weight_digests

from p2pdiloco_daemon.cli.main import main

SAMPLES = stored_samples()


def exports_of(name: str) -> list[object]:
    """Returns a case for each export. CI runs the plain one from Anna's directory."""
    cases: list[object] = []
    for number, export in enumerate(read_sample(SAMPLES[name]).exports):
        parts = Path(export.directory).parts
        peer = "bootstrap" if "bootstrap" in parts else parts[0]
        is_telling = (peer, export.options) in {("anna", ""), ("bootstrap", "--best")}
        marks = pytest.mark.slow if is_telling else pytest.mark.exhaustive
        label = f"{name} {peer} {export.options}".strip()
        cases.append(pytest.param(name, number, id=label, marks=marks))
    return cases


@pytest.mark.parametrize(
    ("name", "number"), [case for name in SAMPLES for case in exports_of(name)]
)
def test_export_writes_the_weights_that_the_release_wrote(
    tmp_path: Path, name: str, number: int
) -> None:
    root, out = tmp_path / "sample", tmp_path / "model"
    export = restore_sample(SAMPLES[name], root).exports[number]
    with portable_rounding():
        assert main(export.arguments(root, out)) == 0
    assert export.digests and weight_digests(out) == export.digests


@pytest.mark.parametrize("name", SAMPLES)
def test_a_sample_has_no_link_or_log_and_names_no_folder_of_the_recording_machine(
    name: str,
) -> None:
    for path in SAMPLES[name].rglob("*"):
        assert not path.is_symlink() and not path.name.startswith("activity.log")
        if path.is_file():
            assert not re.search(rb"/(tmp|home|root|work|Users|var)/", path.read_bytes()), path
