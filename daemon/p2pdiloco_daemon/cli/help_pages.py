"""Lays out the help that comes from the catalog: the list of commands, and each command's `-h`.

argparse itself writes a command's `--help`, from the options that the command's module defines.
"""

from collections.abc import Collection

from p2pdiloco_daemon.cli.catalog import COMMANDS, USUAL_COMMANDS, Role

PROGRAM_USAGE = "p2pdiloco COMMAND [OPTIONS]"
_PURPOSE = "People with ordinary machines train one model together over ordinary links."


def short_help(name: str | None) -> str:
    """Returns what `-h` prints for the named command, or for the program if `name` is None."""
    if name is None:
        return _command_list(
            USUAL_COMMANDS,
            "`p2pdiloco --help` lists all commands, and `p2pdiloco COMMAND -h` explains one.",
        )
    command = COMMANDS[name]
    width = max(map(len, command.usual))
    lines = [
        f"usage: {usage_of(name)}",
        f"{command.summary[0].upper()}{command.summary[1:]}.",
        "",
        *(f"  {argument:{width}}  {meaning}" for argument, meaning in command.usual.items()),
        "",
        "example:",
        f"  {example_of(name)}",
        f"`p2pdiloco {name} --help` shows all options.",
    ]
    return "\n".join(lines) + "\n"


def all_commands() -> str:
    """Returns what `p2pdiloco --help` prints."""
    return _command_list(
        COMMANDS,
        "`p2pdiloco COMMAND -h` shows a command's usual options, and `--help` shows all.\n"
        "`p2pdiloco --version` prints the version.",
    )


def usage_of(name: str) -> str:
    """Returns a command's usage line, which leaves the options to the list below it."""
    return " ".join(filter(None, ["p2pdiloco", name, COMMANDS[name].operands, "[OPTIONS]"]))


def example_of(name: str) -> str:
    """Returns a command's example as a whole command line."""
    return f"p2pdiloco {name} {COMMANDS[name].example}".rstrip()


def _command_list(names: Collection[str], footer: str) -> str:
    """Returns a help page that lists the named commands, grouped by who uses them."""
    width = max(map(len, names))
    lines = [f"usage: {PROGRAM_USAGE}", _PURPOSE]
    for role in Role:
        lines += ["", f"{role.value}:"]
        for name, command in COMMANDS.items():
            if command.role is role and name in names:
                lines.append(f"    {name:{width}}  {command.summary}")
    lines += ["", "example: p2pdiloco demo", footer]
    return "\n".join(lines) + "\n"
