"""Each stored result names its commit and its settings."""

import argparse
import re
from pathlib import Path

import pytest

from benchmarks.harness.reporting import RESULTS, commit, provenance, read_json, write_json
from p2pdiloco.spec import ModelSpec, RunSpec

COMMIT = re.compile(r"[0-9a-f]{7,40}")
LOCAL_PATH = re.compile(r"(?<![\w.])/(?:home|root|tmp|work|Users)/[\w./-]+")


@pytest.mark.parametrize("path", sorted(RESULTS.rglob("*.json")), ids=lambda path: path.stem)
def test_a_stored_result_names_its_commit_and_settings(path: Path) -> None:
    parts = provenance(path)
    assert parts
    for name, part in parts.items():
        assert COMMIT.fullmatch(part["commit"]) and part["settings"], name


def test_each_stored_report_has_its_figures() -> None:
    reports = [path.with_suffix("") for path in RESULTS.rglob("*.md")]
    assert [path for path in reports if not (read_json(path) or path.is_dir())] == []


def test_a_spec_is_stored_with_the_keys_that_it_left_out(tmp_path: Path) -> None:
    spec, options = RunSpec(name="run"), argparse.Namespace(data=tmp_path / "rows.jsonl")
    write_json(tmp_path / "result", {"loss": [1.5]}, {"spec": spec, "options": options})
    stored = provenance(tmp_path / "result")["all"]
    assert stored["commit"] == commit()
    assert stored["settings"]["spec"]["sync"]["inner_steps"] == spec.sync.inner_steps
    assert stored["settings"]["options"] == {"data": "rows.jsonl"}
    assert read_json(tmp_path / "result") == {"loss": [1.5]}


def test_no_stored_result_names_a_folder_of_its_machine() -> None:
    files = [path for path in RESULTS.rglob("*") if path.suffix in (".json", ".md")]
    assert [found for path in files for found in LOCAL_PATH.findall(path.read_text())] == []


def test_an_absolute_path_loses_its_folders_and_a_model_of_the_hub_does_not(tmp_path: Path) -> None:
    local = str(tmp_path / "base")
    spec = RunSpec(name="run", model=ModelSpec(checkpoint=local))
    options = argparse.Namespace(models=(local, "owner/model"))
    write_json(tmp_path / "result", {}, {"spec": spec, "options": options})
    stored = provenance(tmp_path / "result")["all"]["settings"]
    assert stored["spec"]["model"]["checkpoint"] == "base"
    assert stored["options"] == {"models": ["base", "owner/model"]}


def test_a_new_part_leaves_the_provenance_of_the_others(tmp_path: Path) -> None:
    path = tmp_path / "result"
    for seed in (1, 2):
        write_json(path, read_json(path) | {str(seed): 1.5}, {"seed": seed}, f"seed {seed}")
    settings = {name: part["settings"] for name, part in provenance(path).items()}
    assert settings == {"seed 1": {"seed": 1}, "seed 2": {"seed": 2}}


def test_new_figures_without_settings_do_not_inherit_the_old_ones(tmp_path: Path) -> None:
    write_json(tmp_path / "result", {"loss": 1.5}, {"seed": 1})
    write_json(tmp_path / "result", {"loss": 2.5})
    assert provenance(tmp_path / "result")["all"]["settings"] is None
