"""Puts the model of a finished run into Ollama, for `join --ollama`.

`p2pdiloco export --ollama` does that in a child process, so both commands have the same rules. As
with `train`, the request is remembered until the run's result is in Ollama. With `--follow` it
also applies to the next runs, so each run's directory notes which of its models Ollama has got.
"""

import asyncio
import logging
import shlex
from dataclasses import replace
from pathlib import Path

from p2pdiloco.export.gguf_types import why_no_gguf
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_daemon.member.following.node_chain import write_followed
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.member.saved_progress import node_progress
from p2pdiloco_daemon.status.whole_run import OllamaStep
from p2pdiloco_daemon.storage.exports import ollama_command
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.storage.followed_runs import FollowedRuns
from p2pdiloco_daemon.storage.join_options import remember_options
from p2pdiloco_daemon.storage.local_runs import LocalPeer
from p2pdiloco_daemon.system.processes.child_command import run_command
from p2pdiloco_daemon.system.signals import stop_signals
from p2pdiloco_daemon.system.terminal import ESSENTIAL, print_event
from p2pdiloco_daemon.system.waiting import first_of
from p2pdiloco_daemon.training.run_result import has_result

STOP_S = 5.0
"""The time that a stopped export gets to remove its files. A later export removes any rest."""
STOPPED_CODE = 130

logger = logging.getLogger(__name__)


async def deliver_until_stopped(options: JoinOptions) -> int:
    """Runs `put_into_ollama` after the node has ended, and returns the exit code of `join`."""
    code = STOPPED_CODE

    async def deliver() -> None:
        nonlocal code
        code = await put_into_ollama(options)

    with stop_signals(options.supervisor_fd) as stop:
        await first_of(deliver(), stop.wait())
    if stop.is_set():
        logger.warning("stopped before the model is in Ollama; type the same command again")
        return STOPPED_CODE
    return code


async def put_into_ollama(options: JoinOptions) -> int:
    """Delivers the run's model if this node has it, and returns the exit code of the export."""
    directory = options.directory.absolute()
    if not (await asyncio.to_thread(node_progress, directory)).is_final:
        logger.info("Ollama gets the model once this node has the final one", extra=ESSENTIAL)
        return 0
    run = await asyncio.to_thread(LocalPeer.read, directory)
    name = options.name_in_ollama(run.name, run.run_id)
    export = ["export", f"--from={directory}", f"--ollama={name}"]
    stdout_fd = 2 if options.json else 1
    code = await run_command(export, None, stdout_fd=stdout_fd, stderr_fd=2, grace_s=STOP_S)
    if code == 0:
        print_event("ollama", name=name)
        await asyncio.to_thread(_note_delivery, options)
    else:
        again = await asyncio.to_thread(ollama_command, directory, run.run_id, name)
        logger.warning("the export to Ollama has failed; to try again: %s", shlex.join(again))
    return code


def ollama_step(run: SignedSpec, options: JoinOptions) -> OllamaStep | None:
    """Returns what the terminal and the page say about Ollama once the run is finished."""
    if options.ollama:
        name = options.name_in_ollama(run.spec.name, run.run_id)
        return OllamaStep(command=shlex.join(["ollama", "run", name]), is_automatic=True)
    if why_no_gguf(run.spec):
        return None
    command = ollama_command(options.directory, run.run_id, run.spec.name)
    return OllamaStep(command=shlex.join(command), is_automatic=False)


def note_in_ollama(directory: Path) -> None:
    """Notes that Ollama has the best model that this finished node has. Raises StoreError."""
    write_followed(
        directory, replace(FollowedRuns.read(directory), in_ollama=_best_model(directory))
    )


def is_in_ollama(directory: Path) -> bool:
    """Returns whether Ollama has the best model that this finished node has."""
    return FollowedRuns.read(directory).in_ollama == _best_model(directory)


def _note_delivery(options: JoinOptions) -> None:
    """Forgets the request, unless it applies to the next runs, or the result has yet to come."""
    with logging_store_errors():
        if options.follow:
            note_in_ollama(options.directory)
        elif has_result(options.directory):
            remember_options(options.directory, replace(options, ollama=None).to_saved())


def _best_model(directory: Path) -> str:
    return "result" if has_result(directory) else "final model"
