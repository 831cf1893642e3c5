"""The command `p2pdiloco`: finds the subcommand, runs it, and turns errors into sentences."""

import argparse
import asyncio
import errno
import os
import signal
import sys
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path

from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco_daemon.cli.surroundings import adapt_to_surroundings
from p2pdiloco_daemon.system.processes.command import enable_events, send_event


def main(argv: Sequence[str] | None = None) -> int:
    """Returns the exit code: 0 for success, 1 for a failure, 2 for invalid input."""
    # transformers imports torch's compiler, which would create an unused cache directory.
    os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", os.sep)
    os.environ.setdefault("GOMP_SPINCOUNT", "0")  # Spinning threads would starve a local learner.
    _reset_inherited_state()
    adapt_to_surroundings()
    try:
        return _run(argv)
    except P2PDilocoError as error:
        send_event("error", str(error))
        print(f"p2pdiloco: {error}", file=sys.stderr)
        return 2 if isinstance(error, UserError) else 1
    except (KeyboardInterrupt, asyncio.CancelledError):
        return 130
    except OSError as error:
        if error.filename or error.errno not in (errno.ENOSPC, errno.EPIPE):
            raise
        return _output_lost(error)


def _reset_inherited_state() -> None:
    """Opens closed standard streams, whose descriptors the next file or socket would get, and
    resets an ignored SIGCHLD, which would make it impossible to wait for children."""
    while (fd := os.open(os.devnull, os.O_RDWR)) <= 2:
        pass
    os.close(fd)
    for name, fd, mode in (("stdin", 0, "r"), ("stdout", 1, "w"), ("stderr", 2, "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(fd, mode))
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)


def _run(argv: Sequence[str] | None) -> int:
    try:
        _require_working_directory()
        parser = build_parser()
        from p2pdiloco_daemon.cli.invite_argument import with_whole_invite  # late, as the commands

        arguments = parser.parse_args(with_whole_invite(sys.argv[1:] if argv is None else argv))
        enable_events(getattr(arguments, "events", False))
        code = int(arguments.run(arguments))
        sys.stdout.flush()
        return code
    except ExceptionGroup as group:  # a TaskGroup wraps even a single error
        _, others = group.split(P2PDilocoError)
        if others:
            raise
        raise _first(group) from group


def _first(group: ExceptionGroup[Exception]) -> Exception:
    error = group.exceptions[0]
    return _first(error) if isinstance(error, ExceptionGroup) else error


def _output_lost(error: OSError) -> int:
    """Handles a stdout that is a full disk or a broken pipe."""
    # Python would otherwise fail again when it flushes stdout at exit.
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    if error.errno == errno.ENOSPC:
        print("p2pdiloco: the output was not written: no space left on device", file=sys.stderr)
    return 1


def build_parser() -> argparse.ArgumentParser:
    # imported late: it takes a second, in which a Ctrl-C should be as quiet as later
    from p2pdiloco_daemon.cli import (
        amend,
        bootstrap,
        check,
        demo,
        doctor,
        export,
        finish,
        invite,
        join,
        leave,
        limit,
        members,
        new,
        pause,
        resume,
        revoke,
        sample,
        service,
        simulate,
        status,
    )

    parser = argparse.ArgumentParser(
        prog="p2pdiloco",
        description="People with ordinary machines train one model together over ordinary links.",
        epilog="To take part in a run: p2pdiloco join INVITE. To see it work on this machine "
        "alone: p2pdiloco demo. `p2pdiloco COMMAND --help` explains each.",
    )
    parser.add_argument("--version", action="version", version=f"p2pdiloco {version('p2pdiloco')}")
    commands = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)
    owners = (invite, members, revoke, amend, finish)
    volunteers = (doctor, join, status, pause, resume, limit, leave, service)
    for command in (demo, new, check, bootstrap, *volunteers, *owners, export, sample, simulate):
        command.add_parser(commands)
    return parser


def _require_working_directory() -> None:
    """Raises UserError if it was deleted, in which case torch would exit with an obscure error."""
    try:
        Path.cwd()
    except FileNotFoundError:
        raise UserError(
            "the directory in which this was started has been deleted; cd to one that exists"
        ) from None


if __name__ == "__main__":
    sys.exit(main())
