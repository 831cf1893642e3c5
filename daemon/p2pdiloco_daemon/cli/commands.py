"""The table of commands, and how their arguments are parsed and explained.

A command is a function that takes its `Options` and returns the exit code. Its docstring is what
`--help` says of it, and ends with the example that `-h` shows. The table names each function as a
text, because importing all commands would take a second.
"""

import argparse
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from importlib.metadata import version
from typing import Any, NoReturn, get_type_hints

from p2pdiloco_daemon.options.flags import Argument, Operand, Options, with_dashes
from p2pdiloco_daemon.system.imports import import_lasting

SCREEN_COLUMNS = 80
"""The width of a terminal, which the lines of `-h` fit."""

_USAGE = "p2pdiloco COMMAND [OPTIONS]"
_PURPOSE = "People with ordinary machines train one model together over ordinary links."


class Group(Enum):
    """A part of the list of commands. The value is its heading."""

    FIRST = "to begin"
    OWNER = "for the owner of a run"
    MEMBER = "for every member of a run"
    ANYONE = "for anyone"


@dataclass(frozen=True, slots=True)
class Command:
    """A row of the table of commands."""

    name: str
    target: str
    """Its function in this package, as `module:name`."""
    group: Group
    summary: str

    @property
    def function(self) -> Callable[[Any], int]:
        module, _, name = self.target.partition(":")
        function: Callable[[Any], int] = getattr(import_lasting(f"{__package__}.{module}"), name)
        return function

    @property
    def options(self) -> type[Options]:
        kind: type[Options] = get_type_hints(self.function)["options"]
        return kind

    @property
    def description(self) -> str:
        return self._docstring()[0]

    @property
    def example(self) -> str:
        return self._docstring()[1]

    @property
    def usage(self) -> str:
        """The usage line, which leaves the flags to the list below it."""
        operands = [each for each in self.options.arguments() if isinstance(each.flag, Operand)]
        placeholders = [each.usage(each.metavar) for each in operands]
        return " ".join(["p2pdiloco", self.name, *placeholders, "[OPTIONS]"])

    def parse(self, words: Sequence[str]) -> dict[str, Any]:
        """Returns the values of the arguments, and the `words`. Exits after help or a mistake."""
        parser = self.options.parser(
            prog=f"p2pdiloco {self.name}", usage=self.usage, description=self.description
        )
        parser.add_argument(
            "-h", action=_Print, const=self.short_help, help="show the usual options"
        )
        parser.add_argument("--help", action="help", help="show all options")
        values, unknown = parser.parse_known_args(with_dashes(words))
        if unknown:
            parser.error(f"unrecognized arguments: {' '.join(unknown)}{self._advice_for(unknown)}")
        return vars(values) | {"words": tuple(words)}

    def usual_arguments(self) -> dict[str, Argument]:
        """Returns the arguments that `-h` shows, in its order, by the name under which it does."""
        shown = [each for each in self.options.arguments() if each.flag.help]
        if self.options.USUAL:
            by_name = {name: each for each in shown for name in each.names}
            return {name: by_name[name] for name in self.options.USUAL.split()}
        shown.sort(key=lambda each: bool(each.flag.section))
        return {each.names[0]: each for each in shown}

    def short_help(self) -> str:
        """Returns what `-h` prints."""
        rows = {each.usage(name): each for name, each in self.usual_arguments().items()}
        width = max(map(len, rows))
        lines = [f"usage: {self.usage}", f"{self.summary[0].upper()}{self.summary[1:]}.", ""]
        for usage, argument in rows.items():
            line = f"  {usage:{width}}  {argument.summary}"
            with_default = line + argument.default_note
            lines.append(with_default if len(with_default) <= SCREEN_COLUMNS else line)
        lines += ["", "example:", f"  {self.example}"]
        return "\n".join([*lines, f"`p2pdiloco {self.name} --help` shows all options."])

    def _docstring(self) -> tuple[str, str]:
        description, example = " ".join(str(self.function.__doc__).split()).split(" Example: ")
        return description, example

    def _advice_for(self, unknown: Sequence[str]) -> str:
        """Names the option that the user may have meant, if the command has one."""
        typed = {word.partition("=")[0] for word in unknown}
        known = {name for each in self.options.arguments() for name in each.names}
        if "--tunnel" in typed and "--meet-at" in known:
            return "; the owner chooses with --meet-at, and `--meet-at none` turns tunnels off"
        if "--meet-at" in typed and "--tunnel" in known:
            return "; the invite names the relays, and `--tunnel off` keeps this machine from them"
        return "; --set KEY=VALUE sets any key of the run's file" if "--set" in known else ""


_TABLE = {
    Group.FIRST: [
        ("train", "train:run", "fine-tune a model with friends, in one command"),
        ("join", "join:run", "take part in a friend's run"),
    ],
    Group.OWNER: [
        ("new", "drafts:run_new", "write a run's description and its owner's key"),
        ("check", "drafts:run_check", "try a run's description before it is signed"),
        ("bootstrap", "bootstrap:run", "start a run: its bootstrap peer and invite"),
        ("invite", "membership:run_invite", "make an invite"),
        ("members", "membership:run_members", "list the members and invites"),
        ("revoke", "membership:run_revoke", "shut out a member, or all who came by an invite"),
        ("start", "orders:run_start", "start without the members that the run waits for"),
        ("amend", "orders:run_amend", "change the learning rates or the end"),
        ("finish", "orders:run_finish", "end the run"),
        ("rollback", "rollback:run", "take the run back to an earlier state"),
    ],
    Group.MEMBER: [
        ("status", "status:run", "show what the node on this machine is doing"),
        ("pause", "control:run_pause", "stop the node for a while, and get its memory back"),
        ("resume", "control:run_resume", "end a pause"),
        ("limit", "control:run_limit", "set or show what the node may use, and when"),
        ("leave", "control:run_leave", "end the node, and keep the service from starting it"),
        ("service", "service:run", "start this machine's node, bootstrap peer or relay at login"),
        ("doctor", "doctor:run", "check whether this machine can take part"),
    ],
    Group.ANYONE: [
        ("demo", "demo:run", "watch several nodes on this machine train one model together"),
        ("export", "export:run", "write the run's model as a Hugging Face checkpoint"),
        ("runs", "runs:run", "list this machine's runs, with their settings and scores"),
        ("remove", "remove:run", "free the disk space of a run, and keep its exported model"),
        ("ollama", "ollama:run", "give an exported GGUF model to Ollama"),
        ("sample", "sample:run", "let an exported model chat, write text or classify images"),
        ("eval", "eval:run", "score and compare models on test rows, and show the wrong ones"),
        ("relay", "relay:run", "connect the members of a run who cannot dial each other"),
        ("simulate", "simulate:run", "compare data parallel and decoupled training under failures"),
    ],
}
COMMANDS = {
    name: Command(name, target, group, summary)
    for group, rows in _TABLE.items()
    for name, target, summary in rows
}
USUAL_COMMANDS = (
    *("train", "join", "invite", "members", "finish"),
    *("status", "pause", "limit", "doctor", "demo", "export", "sample"),
)
"""The commands that `p2pdiloco -h` lists."""


def command_in(words: Sequence[str]) -> Command:
    """Returns the command that the first word names. Exits after help or a mistake."""
    parser = argparse.ArgumentParser(prog="p2pdiloco", usage=_USAGE, add_help=False)
    parser.add_argument("name", choices=COMMANDS, metavar="COMMAND")
    parser.add_argument("-h", action=_Print, const=_usual_commands)
    parser.add_argument("--help", action=_Print, const=_all_commands)
    parser.add_argument(
        "--version", action=_Print, const=lambda: f"p2pdiloco {version('p2pdiloco')}"
    )
    return COMMANDS[parser.parse_args(words[:1]).name]


class _Print(argparse.Action):
    """Prints the text that its `const` returns, and exits."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(nargs=0, **settings)

    def __call__(self, *_: object, **__: object) -> NoReturn:
        print(self.const(), flush=True)
        sys.exit(0)


def _usual_commands() -> str:
    footer = "`p2pdiloco --help` lists all commands, and `p2pdiloco COMMAND -h` explains one."
    return f"{_command_list(USUAL_COMMANDS)}\n{footer}"


def _all_commands() -> str:
    return (
        f"{_command_list(list(COMMANDS))}\n\n"
        "`p2pdiloco COMMAND -h` shows a command's usual options, and `--help` shows all.\n"
        "`p2pdiloco --version` prints the version."
    )


def _command_list(names: Sequence[str]) -> str:
    """Returns the top of a help page, which lists these commands in their groups."""
    width = max(map(len, names))
    lines = [f"usage: {_USAGE}", _PURPOSE]
    for group in Group:
        listed = [COMMANDS[name] for name in names if COMMANDS[name].group is group]
        lines += ["", f"{group.value}:"]
        lines += [f"    {each.name:{width}}  {each.summary}" for each in listed]
    return "\n".join(lines)
