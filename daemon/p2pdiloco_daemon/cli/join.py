"""`p2pdiloco join [INVITE]`: runs a node until the run ends or the user presses Ctrl-C."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from p2pdiloco.export.ollama_rules import require_valid_name
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.options.flags import with_dashes
from p2pdiloco_daemon.system.processes.command import take_invite


def run(options: JoinOptions) -> int:
    """Runs a node that trains in the run of the INVITE, until that is finished or you press Ctrl-C.

    A second Ctrl-C stops it at once. It takes the options of its last start, unless you give
    others. It needs no account and no open port, and writes only into its directory. Its status
    page says what it is doing.

    Example: p2pdiloco join INVITE --name anna --upload 5mbit
    """
    # Imported late, because neither the help nor `service` needs it.
    from p2pdiloco_daemon.member.process import run_join

    options.require_known_forget()
    if options.supervisor_fd is not None:
        options = replace(options, invite=take_invite() or options.invite)
    if options.ollama is not None and options.handover_fd is None:
        _require_ollama(options)
    return run_join(options)


def _require_ollama(options: JoinOptions) -> None:
    """Refuses `--ollama` now if it could not work in the end. A service may start before Ollama."""
    # Imported late, because a paused node should hold little memory.
    from p2pdiloco_daemon.workflows.export.ollama import require_ollama

    assert options.ollama is not None
    require_valid_name(options.ollama)
    if options.supervisor_fd is None:
        asyncio.run(require_ollama())


def parse_options(words: Sequence[str]) -> JoinOptions:
    """Parses options of `join` that the user has given to another command. Exits at a mistake."""
    parser = JoinOptions.parser(prog="p2pdiloco join", usage="%(prog)s [OPTIONS]")
    return JoinOptions.parsed(vars(parser.parse_args(with_dashes(words))))
