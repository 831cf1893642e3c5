"""Saves the options of the last `join` or `bootstrap`, so that the next start can repeat them.

The service that starts a node at login repeats them too. DIR/join-options.json holds no invite, and
nothing that the node remembers by itself.
"""

import argparse
import json
import os
from collections.abc import Iterable, Sequence
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.storage.files import logging_store_errors, write_whole
from p2pdiloco_daemon.storage.lock_probe import OPTIONS_FILE as OPTIONS_FILE

KEPT = (
    *("port", "listen", "via", "stay", "attach", "rollouts", "rollout_backend", "pacing_target"),
    *("device", "devices", "shard", "base", "precision", "micro_batch", "gradient_checkpointing"),
    *("credit", "announce", "compile", "serve_hours", "no_upnp", "tunnel"),
)
"""The options that are saved, by their names in the parsed arguments of `join`."""

KEPT_BY_BOOTSTRAP_PEER = (
    *("listen", "port", "announce", "relay", "status_port", "no_evaluate", "no_follow", "no_upnp"),
    *("patience", "meet_at"),
)
"""The options of `bootstrap` that are saved."""

_DEFAULTS = ("--listen=0.0.0.0:0", "--rollout-backend=torch")
"""The words that are not saved, because they only repeat a default."""


def option_words(arguments: argparse.Namespace, names: Iterable[str] = KEPT) -> tuple[str, ...]:
    """Returns the options as command-line words that are valid in any working directory."""
    words = []
    for name in names:
        flag = f"--{name.replace('_', '-')}"
        match getattr(arguments, name):
            case str(folder) if name == "base":
                words.append(f"{flag}={Path(os.path.expanduser(folder)).absolute()}")
            case None | False | "auto":
                pass
            case True:
                words.append(flag)
            case (str(host), int(port)):
                words.append(f"{flag}={host}:{port}")
            case list(values):
                words += [f"{flag}={value}" for value in values]
            case value:
                words.append(f"{flag}={value}")
    return tuple(word for word in words if word not in _DEFAULTS)


def bootstrap_words(arguments: argparse.Namespace) -> tuple[str, ...]:
    """Returns the command-line words of `bootstrap`: the run's file, and then the options."""
    return str(arguments.file.absolute()), *option_words(arguments, KEPT_BY_BOOTSTRAP_PEER)


def remember_options(directory: Path, words: Sequence[str]) -> None:
    """Saves the options in a directory that the caller has locked.

    A failure is only logged, so that a full disk does not keep the node from starting.
    """
    with logging_store_errors():
        write_whole(directory / OPTIONS_FILE, json.dumps(list(words)).encode(), ())


def remembered_options(directory: Path) -> tuple[str, ...] | None:
    """Returns the saved options, or None if there are none, as after a start by an old release."""
    path = directory / OPTIONS_FILE
    try:
        words = json.loads(path.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError) as error:
        raise UserError(f"{path} cannot be read ({error}); remove it") from error
    if not (isinstance(words, list) and all(isinstance(word, str) for word in words)):
        raise UserError(f"{path} is damaged; remove it")
    return tuple(words)
