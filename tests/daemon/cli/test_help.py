"""`-h` fits on one screen, `--help` is complete, and neither loads a heavy library."""

import re
import shlex
import subprocess
import sys
from collections import Counter
from collections.abc import Collection

import pytest
from command_lines import options_of

from p2pdiloco_daemon.cli.commands import COMMANDS, USUAL_COMMANDS, Group
from p2pdiloco_daemon.cli.main import main

COLUMNS = 80
LINES = 23
"""A terminal has 24 lines, and the next prompt takes the last."""
GROUP_SIZE_MAX = 14

ASK_EVERY_COMMAND = """
import contextlib, sys
from p2pdiloco_daemon.cli.main import main

flag, *names = sys.argv[1:]
for words in [[], *([name] for name in names)]:
    with contextlib.suppress(SystemExit):
        main([*words, flag])
print("imported:", *sys.modules)
"""


def help_text(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    with pytest.raises(SystemExit, match="0"):
        main(words)
    return capsys.readouterr().out


def modules_imported_by(flag: str, names: Collection[str]) -> set[str]:
    command = [sys.executable, "-c", ASK_EVERY_COMMAND, flag, *names]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    pages, _, modules = output.rpartition("imported:")
    assert pages.count("usage: p2pdiloco") == len(names) + 1
    return set(modules.split())


@pytest.mark.parametrize("command", ["", *COMMANDS])
def test_the_short_help_fits_on_one_screen(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    lines = help_text(capsys, *command.split(), "-h").splitlines()
    assert lines[0].startswith(f"usage: p2pdiloco {command}")
    assert len(lines) <= LINES
    assert [line for line in lines if len(line) > COLUMNS] == []


@pytest.mark.parametrize("name", COMMANDS)
def test_the_short_help_shows_an_example_that_parses(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    _, arguments, ending = help_text(capsys, name, "-h").split("\n\n")
    assert arguments
    program, *words = shlex.split(ending.splitlines()[1])
    assert [program, words[0]] == ["p2pdiloco", name]
    assert isinstance(options_of(words), COMMANDS[name].options)


@pytest.mark.parametrize("name", COMMANDS)
def test_the_full_help_shows_every_option_in_groups_of_a_readable_size(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    words = set(re.findall(r"[\w|-]+", help_text(capsys, name, "--help")))
    shown = [each for each in COMMANDS[name].options.arguments() if each.flag.help]
    assert {flag for each in shown for flag in each.names} <= words
    assert max(Counter(each.flag.section for each in shown).values()) <= GROUP_SIZE_MAX


def test_only_the_flags_that_our_own_programs_give_are_hidden() -> None:
    arguments = [each for command in COMMANDS.values() for each in command.options.arguments()]
    hidden = {name for each in arguments if each.flag.help is None for name in each.names}
    assert hidden == {"--supervisor-fd", "--events", "--handover-fd", "--serve-until", "--outlast"}


def test_the_commands_are_listed_under_those_who_use_them(
    capsys: pytest.CaptureFixture[str],
) -> None:
    for flag, expected in (("--help", set(COMMANDS)), ("-h", USUAL_COMMANDS)):
        listed = {}
        for section in help_text(capsys, flag).split("\n\n"):
            heading = section.partition(":")[0]
            for name in re.findall(r"^    ([a-z]+)", section, re.MULTILINE):
                listed[name] = Group(heading)
        assert listed == {name: COMMANDS[name].group for name in expected}
        assert list(listed)[:2] == ["train", "join"]


def test_the_short_help_may_follow_other_words_but_not_a_double_dash(
    capsys: pytest.CaptureFixture[str],
) -> None:
    alone = help_text(capsys, "train", "-h")
    assert help_text(capsys, "train", "--model", "join", "-h") == alone
    with pytest.raises(SystemExit, match="2"):
        main(["resume", "--", "-h"])


@pytest.mark.parametrize("flag", ["-h", "--help"])
def test_the_list_of_commands_imports_none_of_them(flag: str) -> None:
    modules = {each.target.partition(":")[0] for each in COMMANDS.values()}
    commands = {f"p2pdiloco_daemon.cli.{name}" for name in modules}
    heavy = {"torch", "transformers", "hivemind", "numpy", "pydantic"}
    assert modules_imported_by(flag, []) & (commands | heavy) == set()


@pytest.mark.slow
@pytest.mark.parametrize("flag", ["-h", "--help"])
def test_no_help_imports_torch_or_what_is_built_on_it(flag: str) -> None:
    assert modules_imported_by(flag, COMMANDS) & {"torch", "transformers", "hivemind"} == set()


def test_the_help_of_train_and_join_imports_only_what_declares_their_options() -> None:
    modules = modules_imported_by("-h", ["train", "join"])
    assert modules & {"numpy", "rich", "cryptography", "pydantic"} == set()
    assert "p2pdiloco.protocol.state" not in modules
