"""`p2pdiloco invite`: prints a new invite, which can be revoked independently of the others."""

import argparse
import sys
import time

from p2pdiloco.errors import UserError
from p2pdiloco.limits.times import read_instant
from p2pdiloco_bootstrap.membership.invite import BOOTSTRAPS_MAX
from p2pdiloco_daemon.cli.peers.owner import OwnedRun, add_run_options
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import DEFAULT_INVITE, SHARED_INVITE
from p2pdiloco_daemon.owner.install_line import find_own_source

NAME_CHARS_MAX = 64
"""The longest name of an invite."""
LIFETIME_DAYS_MAX = 3650
"""The longest time that `--expires` accepts, which is ten years."""


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "invite",
        description="Prints a new invite to the run. Whoever has it can join with any number of "
        "machines until it expires or is revoked; those that have joined stay members when it "
        "expires. Give each person an invite of their own, so that you can revoke it alone.",
    )
    parser.add_argument(
        "--name",
        type=invite_name,
        default="",
        help="who it is for; all members see this name, unless that person chooses another",
    )
    parser.add_argument(
        "--expires",
        type=expiry,
        default="7d",
        metavar="TIME",
        help="how long it admits newcomers: 30m, 12h, 7d, 2w (default: %(default)s)",
    )
    add_run_options(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    owned = OwnedRun.open(arguments.dir, arguments.wanted_run, arguments.key)
    addresses = owned.members().addresses[:BOOTSTRAPS_MAX]
    if not addresses:
        raise UserError("the bootstrap peer's address is unknown; run `p2pdiloco bootstrap` first")
    expires_at = arguments.expires
    text, entry = owned.files.invite(owned.owner, addresses, expires_at, arguments.name)
    until = time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(expires_at))
    heading = f"invite {entry.label} to the run {owned.spec.name}, good until {until}:"
    print(heading, file=sys.stderr, flush=True)
    print(text, flush=True)
    source = find_own_source()
    notes = source.notes(is_script=bool(owned.spec.model.module))
    print(*source.join_lines(text, owned.spec), *notes, sep="\n", file=sys.stderr)
    print("send it privately: whoever has it can join, and read the run's data", file=sys.stderr)
    if owned.spec.security.robust:
        print(SHARED_INVITE, file=sys.stderr)
    audience = owned.members().narrow_audience
    if audience:
        print(f"who can reach the bootstrap peer: {audience}", file=sys.stderr)
    if owned.members().is_finished or owned.files.orders().has_finish:
        print("the run has ended, so a newcomer only fetches the final model", file=sys.stderr)
    return 0


def expiry(text: str) -> int:
    """Parses a time such as 30m, 7d or 18:00 into the instant that it names."""
    try:
        return int(read_instant(text, time.time(), None, LIFETIME_DAYS_MAX))
    except UserError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def invite_name(text: str) -> str:
    """Parses the name of an invite, and collapses its white space."""
    name = " ".join(text.split())
    if name.casefold() == DEFAULT_INVITE:
        raise argparse.ArgumentTypeError(f"{name!r} is the invite that `bootstrap` prints")
    if len(name) > NAME_CHARS_MAX or not name.isprintable():
        raise argparse.ArgumentTypeError(
            f"expected at most {NAME_CHARS_MAX} printable characters, got {text[:80]!r}"
        )
    return name
