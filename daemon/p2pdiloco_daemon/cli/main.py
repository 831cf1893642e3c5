"""The entry point of `p2pdiloco`, which runs a subcommand and turns its errors into messages.

Only the module of the typed subcommand is imported, because importing all of them takes a second.
"""

import argparse
import asyncio
import codecs
import errno
import io
import os
import signal
import sys
from collections.abc import Collection, Sequence
from importlib.metadata import version
from itertools import takewhile
from pathlib import Path
from typing import Any

from p2pdiloco.errors import OutdatedError, P2PDilocoError, UserError
from p2pdiloco.installation import advice_to_update
from p2pdiloco_daemon.cli.catalog import COMMANDS
from p2pdiloco_daemon.cli.help_pages import PROGRAM_USAGE, all_commands, short_help, usage_of
from p2pdiloco_daemon.system.imports import import_failure, import_lasting
from p2pdiloco_daemon.system.libraries import (
    erase_finished_bars,
    keep_no_kernels,
    limit_kernel_caches,
    prefer_fork,
)
from p2pdiloco_daemon.system.log_file import close_log_file, write_to_log_file
from p2pdiloco_daemon.system.output import queue_output
from p2pdiloco_daemon.system.processes.command import enable_events, hide_secrets, send_event
from p2pdiloco_daemon.system.terminal import as_printed, choose_output, print_event, printing_events

_READ_INVITES = {"doctor", "join", "relay", "revoke", "service"}
"""The commands whose arguments may contain an invite, which the shell may have split."""
_DAEMONS = {"bootstrap", "demo", "join", "relay", "train"}
"""The long-running commands, which must keep running even if their output blocks or fails."""
_HAVE_EVENTS = {"join", "train"}
"""The commands whose `--json` prints events, and not one document."""
_OUTPUT_ERRORS = "p2pdiloco-output"
"""The name under which `_escape` is registered as a handler of encoding errors."""


def main(argv: Sequence[str] | None = None) -> int:
    """Runs a command, and returns its exit code.

    The code is 0 for success, 1 for a failure, 2 for invalid input, and 130 for an interruption.
    """
    keep_no_kernels()
    erase_finished_bars()
    prefer_fork()
    os.environ.setdefault("GOMP_SPINCOUNT", "0")  # Spinning threads would starve a local learner.
    limit_kernel_caches()
    _reset_inherited_state()
    escape_unencodable_output()
    if os.getpid() == 1:  # The kernel drops the signals for which process 1 has no handler.
        signal.signal(signal.SIGTERM, lambda number, _frame: os._exit(128 + number))
    try:
        return _run(argv)
    except P2PDilocoError as error:
        message = _message_of(error)
        send_event("error", message)
        print_event("error", message=as_printed(message))
        write_to_log_file(f"ERROR {message}")
        print(as_printed(f"p2pdiloco: {message}"), file=sys.stderr)
        return 2 if isinstance(error, UserError) else 1
    except KeyboardInterrupt, asyncio.CancelledError:
        return 130
    except OSError as error:
        if error.filename or error.errno not in (errno.ENOSPC, errno.EPIPE):
            raise
        return _output_lost(error)
    finally:
        close_log_file()


def _reset_inherited_state() -> None:
    """Repairs the standard streams and the SIGCHLD handler that the parent process has left.

    A closed standard stream is opened on the null device, because the next file or socket would
    otherwise get its descriptor. An ignored SIGCHLD would make it impossible to wait for children.
    """
    while (fd := os.open(os.devnull, os.O_RDWR)) <= 2:
        pass
    os.close(fd)
    for name, fd, mode in (("stdin", 0, "r"), ("stdout", 1, "w"), ("stderr", 2, "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(fd, mode))
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)


def escape_unencodable_output() -> None:
    """Keeps stdout from failing in a locale that is not UTF-8."""
    codecs.register_error(_OUTPUT_ERRORS, _escape)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors=_OUTPUT_ERRORS)


def _escape(
    error: UnicodeEncodeError | UnicodeDecodeError | UnicodeTranslateError,
) -> tuple[str | bytes, int]:
    """Keeps the bytes of a path, so that it can be pasted, and escapes other text."""
    try:
        return codecs.lookup_error("surrogateescape")(error)
    except UnicodeError:
        return codecs.backslashreplace_errors(error)


def _run(argv: Sequence[str] | None) -> int:
    """Parses the arguments and runs the command.

    A failed import is raised as an explanatory error, and a group of our own errors as its first.
    """
    try:
        _require_working_directory()
        words = sys.argv[1:] if argv is None else argv
        arguments = _parse(words)
        has_events = words[0] in _HAVE_EVENTS
        enable_events(getattr(arguments, "events", False))
        choose_output(
            is_verbose=getattr(arguments, "verbose", True),
            is_supervised=getattr(arguments, "supervisor_fd", None) is not None,
        )
        with printing_events(has_events and arguments.json):
            code = int(arguments.run(arguments))
        sys.stdout.flush()
        return code
    except Exception as error:
        failure = import_failure(error)
        if failure:
            raise failure from None
        # A TaskGroup wraps even a single error.
        if isinstance(error, ExceptionGroup):
            _, unexpected = error.split(P2PDilocoError)
            if not unexpected:
                raise _first(error) from error
        raise


def _parse(words: Sequence[str]) -> argparse.Namespace:
    """Parses the command line, importing only the command that it names. Exits after `-h`."""
    typed = [word for word in words if word in COMMANDS][:1]
    if "-h" in takewhile(lambda word: word != "--", words):
        # Answered before the parser is built, which would import the command.
        print(short_help(typed[0] if typed else None), end="", flush=True)
        sys.exit(0)
    if _DAEMONS.intersection(typed):
        queue_output()  # This must happen before a library keeps a reference to a stream.
    if _READ_INVITES.intersection(typed):
        from p2pdiloco_daemon.cli.options.invite_argument import with_whole_invite

        words = with_whole_invite(words)
    hide_secrets(["p2pdiloco", *words])
    parser = build_parser(typed)
    arguments, unknown = parser.parse_known_args(words)
    if unknown:
        advice = _advice_for(unknown, arguments)
        parser.error(f"unrecognized arguments: {' '.join(unknown)}{advice}")
    return arguments


def _advice_for(unknown: Sequence[str], arguments: argparse.Namespace) -> str:
    """Names the option that the user may have meant, if the command has one."""
    flags = {word.partition("=")[0] for word in unknown}
    if "--tunnel" in flags and "meet_at" in arguments:
        return "; the owner chooses with --meet-at, and `--meet-at none` turns tunnels off"
    if "--meet-at" in flags and "tunnel" in arguments:
        return "; the invite names the relays, and `--tunnel off` keeps this machine from them"
    return "; --set KEY=VALUE sets any key of the run's file" if "set" in arguments else ""


def _first(group: ExceptionGroup[Exception]) -> Exception:
    """Returns the first exception in a group, which may be nested."""
    error = group.exceptions[0]
    return _first(error) if isinstance(error, ExceptionGroup) else error


def _message_of(error: P2PDilocoError) -> str:
    if isinstance(error, OutdatedError):
        return f"{error}; {advice_to_update()}"
    return str(error)


def _output_lost(error: OSError) -> int:
    """Handles a stdout that is on a full disk or is a broken pipe, and returns the exit code."""
    # Python would otherwise fail again when it flushes stdout at exit.
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    if error.errno == errno.ENOSPC:
        print("p2pdiloco: the output was not written: no space left on device", file=sys.stderr)
    return 1


def build_parser(load: Collection[str] = COMMANDS) -> argparse.ArgumentParser:
    """Returns a parser that lists all commands, and has the options of those in `load`."""
    parser = _ProgramParser(prog="p2pdiloco", usage=PROGRAM_USAGE)
    parser.add_argument("--version", action="version", version=f"p2pdiloco {version('p2pdiloco')}")
    commands = parser.add_subparsers(
        prog="p2pdiloco", metavar="COMMAND", required=True, parser_class=_CommandParser
    )
    for name in COMMANDS:
        if name in load:
            import_lasting(f"p2pdiloco_daemon.cli.{name}").add_parser(commands)
        else:
            commands.add_parser(name)
        commands.choices[name].usage = usage_of(name)
    return parser


class _ProgramParser(argparse.ArgumentParser):
    """The top-level parser. Its help lists the commands in groups, which argparse cannot do."""

    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:
        return all_commands()


class _CommandParser(argparse.ArgumentParser):
    """The parser of one command. Its help explains that `-h` and `--help` differ."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(add_help=False, **settings)
        self.add_argument(
            "-h", "--help", action="help", help="-h shows the usual options, and --help shows all"
        )

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Also gives a command that declares `words` its words, so that it can repeat them."""
        if self.get_default("words") is not None:
            self.set_defaults(words=tuple(args or ()))
        return super().parse_known_args(args, namespace)


def _require_working_directory() -> None:
    """Raises UserError if the working directory was deleted, which makes torch fail obscurely."""
    try:
        Path.cwd()
    except FileNotFoundError:
        raise UserError(
            "the directory in which this was started has been deleted; cd to one that exists"
        ) from None


if __name__ == "__main__":
    sys.exit(main())
