"""`p2pdiloco remove RUN`: frees what p2pdiloco has written for a run."""

import argparse
import sys
from contextlib import ExitStack, suppress

from rich.filesize import decimal

from p2pdiloco.errors import DirectoryInUseError, UserError
from p2pdiloco_daemon.cli.service import manager_of
from p2pdiloco_daemon.limits.record import why_ended
from p2pdiloco_daemon.service.job import BOOTSTRAP_PEER, NODE, installed_job
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.followed_runs import newest_node
from p2pdiloco_daemon.storage.local_runs import LocalPeer, LocalRun, named_run
from p2pdiloco_daemon.storage.removal import remove_run
from p2pdiloco_daemon.workflows.runs.removal_plan import RemovalPlan


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "remove",
        description="Shows what p2pdiloco has written for a run, and deletes it. The run can then "
        "be neither resumed nor exported. Its exports, your own files, keys, members, and whatever "
        "another run needs stay. If it is interrupted, type it again.",
    )
    parser.add_argument(
        "wanted_run",
        metavar="RUN",
        help="the run's name in `p2pdiloco runs`, the beginning of its id, its FILE, or its --dir",
    )
    parser.add_argument("--dry-run", action="store_true", help="only show what would be removed")
    parser.add_argument("--yes", action="store_true", help="do not ask at a terminal")
    parser.add_argument(
        "--force",
        action="store_true",
        help="remove the run even if its model is not exported, or its owner may lack that model",
    )
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    local = named_run(arguments.wanted_run)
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
        if loss and not arguments.force:
            raise UserError(f"nothing is removed, since {loss}\n--force removes it all the same")
        if loss:
            print(f"warning: {loss}", file=sys.stderr)
        if arguments.dry_run or not (arguments.yes or _is_confirmed(local)):
            print("nothing is removed")
            return 0 if arguments.dry_run else 1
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
    is_started = False
    with suppress(UserError):  # The service is not ours, or the node's record is damaged.
        job = installed_job(manager_of(role))
        if job and newest_node(job.directory).resolve() == peer.directory:
            is_started = not (peer.is_node and why_ended(peer.directory))
    if is_started:
        raise UserError(
            f"the service would start {local.label} anew at the next login; first type "
            f"`p2pdiloco service remove{role.flag}`"
        )


def _is_confirmed(local: LocalRun) -> bool:
    """Asks the user at a terminal. A script has said what it wants."""
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        return True
    print(f"remove {local.label}? [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")
