"""The entry point of `p2pdiloco`, which runs a command and turns its errors into messages."""

import asyncio
import errno
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from p2pdiloco.errors import OutdatedError, P2PDilocoError, UserError
from p2pdiloco.installation import advice_to_update
from p2pdiloco_daemon.cli.commands import command_in
from p2pdiloco_daemon.cli.startup import prepare_process
from p2pdiloco_daemon.system.imports import import_failure
from p2pdiloco_daemon.system.log_file import close_log_file, write_to_log_file
from p2pdiloco_daemon.system.output import queue_output
from p2pdiloco_daemon.system.processes.command import enable_events, hide_secrets, send_event
from p2pdiloco_daemon.system.terminal import as_printed, choose_output, print_event, printing_events
lazy from p2pdiloco_daemon.cli.pasted_invite import with_whole_invite  # It needs msgpack.

_DAEMONS = {"bootstrap", "demo", "join", "relay", "train"}
"""The long-running commands, which must keep running even if their output blocks or fails."""
_READ_INVITES = {"doctor", "join", "relay", "revoke", "service"}
"""The commands whose arguments may contain an invite, which the shell may have split."""
_SHOW_PROGRESS = {"join", "train"}
"""The commands that are brief without `--verbose`, and whose `--json` prints events."""


def main(argv: Sequence[str] | None = None) -> int:
    """Runs a command, and returns its exit code.

    The code is 0 for success, 1 for a failure, 2 for invalid input, and 130 for an interruption.
    """
    try:
        prepare_process()
        with _plain_errors():
            return _run(sys.argv[1:] if argv is None else argv)
    except P2PDilocoError as error:
        _report(error)
        return 2 if isinstance(error, UserError) else 1
    except KeyboardInterrupt, asyncio.CancelledError:
        return 130
    except OSError as error:
        if error.filename or error.errno not in (errno.ENOSPC, errno.EPIPE):
            raise
        _give_up_stdout(error)
        return 1
    finally:
        close_log_file()


def _run(words: Sequence[str]) -> int:
    """Runs the command that the words name, and returns its exit code."""
    command = command_in(words)
    if command.name in _DAEMONS:
        queue_output()  # This must happen before a library keeps a reference to a stream.
    if command.name in _READ_INVITES:
        words = with_whole_invite(words)
    hide_secrets(["p2pdiloco", *words])
    values = command.parse(words[1:])

    shows_progress = command.name in _SHOW_PROGRESS
    enable_events(bool(values.get("events")))
    choose_output(
        is_verbose=bool(values.get("verbose")) or not shows_progress,
        is_supervised=values.get("supervisor_fd") is not None,
    )
    with printing_events(shows_progress and bool(values["json"])):
        code = command.function(command.options.parsed(values))
    sys.stdout.flush()
    return code


@contextmanager
def _plain_errors() -> Iterator[None]:
    """Raises a failed import as an explanation, and a group of our own errors as its first."""
    try:
        yield
    except Exception as error:
        failure = import_failure(error)
        if failure:
            raise failure from None
        if isinstance(error, ExceptionGroup):  # A TaskGroup wraps even a single error.
            _, unexpected = error.split(P2PDilocoError)
            if not unexpected:
                raise _first(error) from error
        raise


def _first(group: ExceptionGroup[Exception]) -> Exception:
    """Returns the first exception in a group, which may be nested."""
    error = group.exceptions[0]
    return _first(error) if isinstance(error, ExceptionGroup) else error


def _report(error: P2PDilocoError) -> None:
    """Tells the error to a supervisor, to a reader of `--json`, to the log and to the user."""
    message = f"{error}; {advice_to_update()}" if isinstance(error, OutdatedError) else str(error)
    send_event("error", message)
    print_event("error", message=as_printed(message))
    write_to_log_file(f"ERROR {message}")
    print(as_printed(f"p2pdiloco: {message}"), file=sys.stderr)


def _give_up_stdout(error: OSError) -> None:
    """Handles a stdout that is on a full disk or is a broken pipe."""
    # Python would otherwise fail again when it flushes stdout at exit.
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    if error.errno == errno.ENOSPC:
        print("p2pdiloco: the output was not written: no space left on device", file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())
