"""`p2pdiloco remove RUN`: frees what p2pdiloco has written for a run."""

import sys
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Annotated

from rich.filesize import decimal

from p2pdiloco.errors import DirectoryInUseError, UserError
from p2pdiloco_daemon.cli.service import manager_of
from p2pdiloco_daemon.limits.record import why_ended
from p2pdiloco_daemon.options.flags import Flag, Operand, Options
from p2pdiloco_daemon.service.job import BOOTSTRAP_PEER, NODE, installed_job
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.followed_runs import newest_node
from p2pdiloco_daemon.storage.local_runs import LocalPeer, LocalRun, named_run
from p2pdiloco_daemon.storage.removal import remove_run
from p2pdiloco_daemon.workflows.runs.removal_plan import RemovalPlan


@dataclass(frozen=True, kw_only=True)
class RemoveOptions(Options):
    run: Annotated[
        str,
        Operand(
            "the run's name, as `p2pdiloco runs` shows it; or the beginning of its id, its FILE, "
            "or its --dir"
        ),
    ]
    dry_run: Annotated[bool, Flag("only show what would be removed")] = False
    yes: Annotated[bool, Flag("do not ask at a terminal")] = False
    force: Annotated[
        bool,
        Flag(
            "also remove the only copy of the model; one that is not exported, or that its owner "
            "may lack"
        ),
    ] = False


def run(options: RemoveOptions) -> int:
    """Shows what p2pdiloco has written for a run, and deletes it.

    The run can then be neither resumed nor exported. Its exports, your own files, keys, members,
    and whatever another run needs stay. If it is interrupted, type it again.

    Example: p2pdiloco remove chats
    """
    local = named_run(options.run)
    with ExitStack() as locks:
        for peer in local.peers:
            _lock(peer, local, locks)
        plan = RemovalPlan.of(local)
        num_bytes = sum(sum(plan.sizes(peer.directory).values()) for peer in local.peers)
        if local.is_removed and not num_bytes:
            print(f"{local.label} is removed already")
            return 0
        print("\n".join(plan.lines()), flush=True)
        loss = plan.loss()
        if loss and not options.force:
            raise UserError(f"nothing is removed, since {loss}\n--force removes it all the same")
        if loss:
            print(f"warning: {loss}", file=sys.stderr)
        if options.dry_run or not (options.yes or _is_confirmed(local)):
            print("nothing is removed")
            return 0 if options.dry_run else 1
        for peer in local.peers:
            remove_run(peer, plan.spared)
    print(f"removed {local.label}, and freed {decimal(num_bytes)}")
    return 0


def _lock(peer: LocalPeer, local: LocalRun, locks: ExitStack) -> None:
    """Keeps the peer from starting. Raises UserError if it runs, or a service would start it."""
    try:
        locks.enter_context(lock_directory(peer.directory, to_remove=True))
    except DirectoryInUseError:
        how = "`p2pdiloco leave`" if peer.is_node else "`p2pdiloco finish`"
        raise UserError(
            f"{local.label} is running; end it with {how} or with Ctrl-C in its terminal, and then "
            "remove it"
        ) from None
    role = NODE if peer.is_node else BOOTSTRAP_PEER
    would_be_started = False
    with suppress(UserError):  # The service is not ours, or the node's record is damaged.
        job = installed_job(manager_of(role))
        if job and newest_node(job.directory).resolve() == peer.directory:
            would_be_started = not (peer.is_node and why_ended(peer.directory))
    if would_be_started:
        raise UserError(
            f"the service would start {local.label} anew at the next login; first type "
            f"`p2pdiloco service remove{role.flag}`"
        )


def _is_confirmed(local: LocalRun) -> bool:
    """Asks the user whether to remove the run. Without a terminal, the answer is yes."""
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        return True
    print(f"remove {local.label}? [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")
