"""A run file of any release keeps its settings, and loses only the keys that have gone."""

import tomllib
from copy import deepcopy
from pathlib import Path

import pytest
from command_lines import options_of

import p2pdiloco
from p2pdiloco.errors import UserError
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec.toml import flatten, parse_spec
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.upgrade.run_file import RETIRED_KEYS, read_run_file, without_retired_keys

FIXTURES = Path(__file__).parents[2] / "fixtures"
STORED = sorted(FIXTURES.rglob("*.toml"))
"""The files of the recorded runs, and in `run_files/` those that each release's `new` wrote."""

OLD_FILE = """\
name = "old"
defaults = "0.7"
[sync]
rules = "0.6"
inner_steps = 30
[security]
members_only = false
robust = false
"""
LORA = 'model.checkpoint = "base"\nadapter.rank = 8'


def assert_keeps_its_settings(text: str) -> None:
    run = with_defaults(p2pdiloco.parse_spec(text, "run.toml"))
    found = flatten(run.model_dump(mode="json"))
    given = {k: v for k, v in flatten(tomllib.loads(text)).items() if k not in RETIRED_KEYS}
    assert {key: found[key] for key in given} == given


@pytest.mark.essential
@pytest.mark.parametrize("path", STORED, ids=lambda path: str(path.relative_to(FIXTURES)))
def test_a_stored_file_keeps_its_settings(path: Path) -> None:
    assert_keeps_its_settings(path.read_text())


@pytest.mark.parametrize("kind", ["", LORA, f'{LORA}\nsync.strategy = "gossip"'])
@pytest.mark.parametrize(
    "line",
    [
        "outer.momentum = 0.9",
        'sync.wire = "bf16"',
        "sync.inner_steps = 2",
        "sync.inner_steps = 500",
        "sync.num_fragments = 10",
        "sync.overlap_steps = 8",
        "security.robust = false",
    ],
)
def test_a_files_own_setting_stays_valid_beside_todays_recipe(kind: str, line: str) -> None:
    assert_keeps_its_settings(f'name = "old"\ndefaults = "0.2"\n{kind}\n{line}')


def test_the_other_keys_get_todays_recipe_and_one_line_names_those_that_have_gone(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "run.toml"
    path.write_text(OLD_FILE)
    today = parse_spec('name = "old"\nsync.inner_steps = 30\nsecurity.robust = false', "today")
    assert with_defaults(read_run_file(path)) == with_defaults(today)
    [line] = capsys.readouterr().err.splitlines()
    assert [key for key in RETIRED_KEYS if f"{key}, because" in line] == [
        "defaults",
        "sync.rules",
        "security.members_only",
    ]
    assert path.read_text() == OLD_FILE


def test_nothing_is_said_of_a_file_of_today(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "run.toml").write_text('name = "new"')
    read_run_file(tmp_path / "run.toml")
    assert capsys.readouterr().err == ""


def test_a_program_reads_an_old_file(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text(OLD_FILE)
    assert p2pdiloco.read_spec_file(tmp_path / "run.toml").sync.inner_steps == 30


@pytest.mark.parametrize("command", ["check", "bootstrap --listen 127.0.0.1 --no-upnp"])
def test_a_command_says_once_what_it_ignores_and_still_finds_the_line_of_a_mistake(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "run.toml").write_text(f"{OLD_FILE}robst = true\n")
    assert main([*command.split(), str(tmp_path / "run.toml")]) != 0
    said = capsys.readouterr().err
    assert said.count("this release ignores defaults") == said.count("unknown key") == 1
    assert "line 9: robst = true" in said


@pytest.mark.parametrize("key", RETIRED_KEYS)
def test_a_retired_key_is_unknown_today_and_cannot_be_set(
    key: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(UserError, match="unknown key"):
        parse_spec(f'name = "a"\n{key} = 1', "run.toml")
    with pytest.raises(SystemExit):
        options_of(["new", "run.toml", "--set", f"{key}=1"])
    assert RETIRED_KEYS[key] in " ".join(capsys.readouterr().err.split())


def test_the_given_tables_are_left_alone_and_need_not_be_valid() -> None:
    values = {"protocol_version": 7, "sync": {"rules": "0.4", "quorum": 2}, "data": "rules"}
    before = deepcopy(values)
    kept, dropped = without_retired_keys(values)
    assert kept == {"sync": {"quorum": 2}, "data": "rules"} and values == before
    assert dropped == ["protocol_version", "sync.rules"]
