"""Drafts resolve as they did in each release, whose own code recorded the fixtures."""

import json
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco.recipes import draft_warnings, release_warning, with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.toml import differences, parse_spec
from p2pdiloco_daemon.owner.drafting.defaults import resolve_draft
from tests.fixtures.resolve_drafts import KINDS, draft_text, settings

FIXTURES = Path(__file__).parents[2] / "fixtures"
SINCE_0_3 = [
    (release, defaults)
    for release in ("0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0")
    for defaults in (None, release[:3])
]
"""These releases know the key `defaults`, so they have recorded drafts with and without it."""


@cache
def draft(name: str, defaults: str | None = None) -> RunSpec:
    first = f'defaults = "{defaults}"\n' if defaults else ""
    return parse_spec(first + draft_text(name), name)


def recorded(release: str) -> dict[str, Any]:
    return json.loads((FIXTURES / release / "resolved.json").read_text())


@cache
def runs_of(release: str, keyed: bool = False) -> dict[str, RunSpec]:
    """Returns the run that the release made of each draft that it accepted."""
    stored, runs = recorded(release), {}
    outcomes = [each for each in stored["outcomes"] if each["keyed"] == keyed]
    changes = {name: each["changed"] for each in outcomes for name in each["drafts"]}
    for name, changed in changes.items():
        tree = draft(name, release[:3] if keyed else None).model_dump(exclude={"defaults"})
        for path, value in (stored["bare"] | changes[f"{name.split()[0]} 0"] | changed).items():
            table, key = path.split(".")
            tree.setdefault(table, {})[key] = value
        runs[name] = RunSpec.model_validate_json(json.dumps(tree))
    return runs


@pytest.mark.parametrize(
    "release", ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0"]
)
def test_the_defaults_of_the_spec_itself_are_those_of_every_release(release: str) -> None:
    bare, today = recorded(release)["bare"], settings(RunSpec(name="run"))
    assert bare and {key: today[key] for key in bare} == bare


@pytest.mark.slow
@pytest.mark.parametrize(("release", "defaults"), [("0.2.0", "0.2"), *SINCE_0_3])
@pytest.mark.essential
def test_a_new_run_gets_the_settings_of_its_release(release: str, defaults: str | None) -> None:
    runs = runs_of(release, keyed=defaults not in (None, "0.2"))
    assert {name.split()[0] for name in runs} == KINDS.keys()
    for name, run in runs.items():
        assert differences(with_defaults(draft(name, defaults)), run) == [], name


@pytest.mark.parametrize(
    ("release", "defaults"),
    [("0.1.0", None), ("0.2.0", None), ("0.2.0", "0.2"), *SINCE_0_3],
)
@pytest.mark.essential
def test_a_started_run_goes_on_with_its_file(release: str, defaults: str | None) -> None:
    for name, run in runs_of(release, keyed=defaults not in (None, "0.2")).items():
        assert differences(with_defaults(draft(name, defaults), run), run) == [], name


def test_exactly_the_files_that_changed_their_meaning_are_warned() -> None:
    then = runs_of("0.2.0")
    for name, run in runs_of("0.3.0").items():
        has_changed = name in then and bool(differences(then[name], run))
        assert bool(release_warning(draft(name))) == has_changed, name


def test_the_warning_names_the_differences_and_the_cure(capsys: pytest.CaptureFixture[str]) -> None:
    resolve_draft(draft("text 0"))
    [line] = capsys.readouterr().err.splitlines()
    assert 'sync.merge "mean" (was "senders"), outer.learning_rate 1.0 (was 0.7)' in line
    assert 'defaults = "0.2"' in line and len(line) < 500


def test_a_started_run_and_a_file_with_the_key_are_not_warned(
    capsys: pytest.CaptureFixture[str],
) -> None:
    resolve_draft(draft("text 0"), runs_of("0.2.0")["text 0"])
    resolve_draft(draft("text 0", "0.3"))
    assert capsys.readouterr().err == ""
    for name in runs_of("0.2.0"):
        assert not draft_warnings(draft(name, "0.2")) and not release_warning(draft(name, "0.2"))


def test_keys_that_did_not_fit_in_0_2_0_are_refused() -> None:
    with pytest.raises(UserError, match="num_fragments must be at most inner_steps"):
        parse_spec('name = "run"\ndefaults = "0.2"\nsync.inner_steps = 4', "run.toml")
