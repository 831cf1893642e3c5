"""`p2pdiloco members`: lists the run's members and invites, as its bootstrap peer knows them."""

import argparse
import json
import sys
import time
from collections.abc import Sequence

from rich.console import Console
from rich.table import Table
from rich.text import Text

from p2pdiloco.protocol.names import shown_name
from p2pdiloco.protocol.signed.credentials import NEVER
from p2pdiloco.protocol.signed.orders import OrderLog
from p2pdiloco_daemon.cli.peers.owner import OwnedRun, add_run_options, is_current
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MemberEntry, MembersFile
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import ID_CHARS, InviteEntry, is_closed
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_label import label_of
from p2pdiloco_daemon.status.figures import UNITS, JsonObject, plural
from p2pdiloco_daemon.storage.local_runs import Purpose

UNCREDITED_SHARE = 0.01
"""Tokens that are credited to no member are reported above this share of the run's tokens.

A smaller share can result from rounding.
"""
_PIPE_COLUMNS = 200
"""The width of the tables, in characters, when the output is not a terminal."""


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "members",
        description="Lists what the bootstrap peer knows of each member: its invite's name, its "
        "stage and any obstacle, its merged tokens, when it was last seen, how many merges it "
        "has missed, and what it calls itself.",
    )
    parser.add_argument("--json", action="store_true", help="print JSON, for programs")
    add_run_options(parser, signs=False)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    listing = listing_of(OwnedRun.open(arguments.dir, arguments.wanted_run, purpose=Purpose.READ))
    if arguments.json:
        print(json.dumps(listing, indent=1))
    else:
        _show(listing, time.time())
    return 0


def listing_of(owned: OwnedRun) -> JsonObject:
    """Returns the document that `--json` prints, from which the tables are also made."""
    known = owned.members()
    log = owned.files.orders()
    invites = owned.files.read().invites
    members = [each for each in known.members if each.is_member]
    return {
        "run": {"name": owned.spec.name, "id": owned.files.signed.run_id},
        "is_bootstrap_peer_running": is_current(known),
        "has_bootstrap_peer_left": not known.is_running,
        "follows_merges": bool(known.versions),
        "written_at": known.written_at or None,
        "tokens_merged": known.tokens_merged,
        "is_finished": known.is_finished,
        "has_finish": log.has_finish,
        "has_rollback": log.rollback is not None,
        "num_orders": len(log.orders),
        "members": [_listed_member(each, known, log) for each in members],
        "invites": [_listed_invite(each, members, log) for each in invites],
        "refused_newcomers": list(known.refused_newcomers),
        "strangers_requests_refused": sum(
            each.requests_refused for each in known.members if not each.is_member
        ),
    }


def _listed_member(member: MemberEntry, known: MembersFile, log: OrderLog) -> JsonObject:
    listed = member.model_dump(exclude={"is_alive", "has_tunnel", "has_relayed"})
    return listed | {"state": _member_state(member, known, log), "is_relay": member.is_relay}


def _listed_invite(
    invite: InviteEntry, members: Sequence[MemberEntry], log: OrderLog
) -> JsonObject:
    num_members = sum(member.invite == invite.key for member in members)
    return invite.model_dump() | {"state": _invite_state(invite, log), "num_members": num_members}


def _member_state(member: MemberEntry, known: MembersFile, log: OrderLog) -> str:
    if log.revocation_of(member.peer, member.invite):
        return "revoked"
    if member.accusation:
        return "faulty"
    if is_current(known) and member.peer in known.relays:
        return "relaying"
    if not (is_current(known) and known.versions):
        return "unknown"
    return "online" if member.is_alive else "away"


def _invite_state(invite: InviteEntry, log: OrderLog) -> str:
    if is_closed(log, invite.key):
        return "revoked"
    return "expired" if invite.expires_at <= time.time() else "open"


def _show(listing: JsonObject, now: float) -> None:
    """Prints the listing as a headline, tables of the members and invites, and notes."""
    print(_headline(listing))
    if listing["members"]:
        _print_members(listing["members"], listing["num_orders"], now)
    if listing["invites"]:
        columns = ("invite", "name", "state", "members", "expires")
        _print_table(columns, [_invite_row(each) for each in listing["invites"]])
    notes = _notes(listing, now)
    if notes:
        print("", *notes, sep="\n")


def _headline(listing: JsonObject) -> str:
    num_relays = sum(each["is_relay"] for each in listing["members"])
    num_members = len(listing["members"]) - num_relays
    line = f"run {listing['run']['name']}: {plural(num_members, 'member')}"
    if num_relays:
        line += f" and {plural(num_relays, 'relay')}"
    if listing["follows_merges"]:
        total, _ = _total(listing)
        line += f", {total:,} tokens merged"
    if listing["is_finished"]:
        line += "; finished"
    elif listing["has_finish"]:
        line += "; told to finish"
    return line


def _print_members(members: Sequence[JsonObject], num_orders: int, now: float) -> None:
    columns = ["member", "invite", "state", "tokens merged", "last seen", "missed", "orders"]
    rows = [_member_row(member, num_orders, now) for member in members]
    if any(member["stage"] for member in members):
        columns.append("stage")
        rows = [(*row, member["stage"] or "-") for row, member in zip(rows, members, strict=True)]
    names = [_own_name(member) for member in members]
    if any(names):
        # A member chooses its own name. The name comes last, so that it cannot shift or reorder
        # what the bootstrap peer says about that member.
        columns.append("calls itself")
        rows = [(*row, name or "-") for row, name in zip(rows, names, strict=True)]
    _print_table(columns, rows)


def _total(listing: JsonObject) -> tuple[int, int]:
    """Returns the total of merged tokens to show, and how many of them are credited to nobody.

    A member's count is its mean over the fragments, whereas the run's count is that of the fragment
    with the fewest tokens. The members' counts can therefore add up to more than the run's.
    """
    credited = sum(member["tokens_merged"] for member in listing["members"])
    uncredited = listing["tokens_merged"] - credited
    if uncredited > UNCREDITED_SHARE * listing["tokens_merged"]:
        return listing["tokens_merged"], uncredited
    if listing["has_rollback"]:
        return min(credited, listing["tokens_merged"]), 0
    return credited, 0


def _member_row(member: JsonObject, num_orders: int, now: float) -> Sequence[str]:
    seen = member["last_seen"]
    is_joining = member["is_joining"] and member["state"] == "away"
    return (
        member["peer"][-ID_CHARS:],
        member["invite_name"] or (member["invite"] or "-")[:ID_CHARS],
        "joining" if is_joining else member["state"],
        f"{member['tokens_merged']:,}",
        UNITS["ago"](max(0, now - seen)) if seen else "-",
        f"{member['contributions_refused']:,}",
        f"{member['num_orders']} of {num_orders}",
    )


def _own_name(member: JsonObject) -> str | None:
    """Returns the name that a member has given itself, or None if it goes by its id."""
    name = shown_name(member["peer"], member["name"])
    return None if name == member["peer"][-ID_CHARS:] else name


def _invite_row(invite: JsonObject) -> Sequence[str]:
    expires = time.strftime("%Y-%m-%d %H:%M", time.localtime(invite["expires_at"]))
    if invite["expires_at"] == NEVER:
        expires = "never"
    key = invite["key"][:ID_CHARS]
    return key, invite["name"] or "-", invite["state"], str(invite["num_members"]), expires


def _notes(listing: JsonObject, now: float) -> list[str]:
    """Returns the remarks that are printed below the tables."""
    notes = [
        f"{label_of(m['peer'], m['invite_name'], '')} is flagged as faulty: {m['accusation']}"
        for m in listing["members"]
        if m["state"] == "faulty"
    ]
    notes += filter(None, map(_stage_note, listing["members"]))
    notes += listing["refused_newcomers"]
    if any(m["contributions_refused"] for m in listing["members"]):
        notes.append(
            "missed: the merges that went ahead without the member, as is usual for a slow one"
        )
    notes += [
        f"the bootstrap peer has refused {plural(m['requests_refused'], 'request')} of "
        f"{label_of(m['peer'], m['invite_name'], '')}"
        for m in listing["members"]
        if m["requests_refused"]
    ]
    total, uncredited = _total(listing)
    if total > listing["tokens_merged"]:
        notes.append(f"{listing['tokens_merged']:,} tokens are in every fragment of the model")
    if listing["has_rollback"]:
        notes.append("after a rollback, the members' counts of merged tokens may be estimates")
    if listing["members"] and uncredited:
        notes.append(f"{uncredited:,} tokens are credited to nobody: their records are gone")
    refused = listing["strangers_requests_refused"]
    if refused:
        notes.append(f"the bootstrap peer has refused {plural(refused, 'request')} of strangers")
    if not listing["is_bootstrap_peer_running"]:
        at = listing["written_at"]
        since = f"; this is what it knew {UNITS['ago'](max(1, now - at))}" if at else ""
        why = (
            "is not running"
            if listing["has_bootstrap_peer_left"]
            else "was killed, or cannot write"
        )
        notes.append(f"the bootstrap peer {why}{since}")
    elif not listing["follows_merges"]:
        notes.append("the bootstrap peer does not follow the merges; see a member's page instead")
    return notes


def _stage_note(member: JsonObject) -> str | None:
    """Returns a remark on the member's obstacle or download, if it has one."""
    detail = (
        f"{member['obstacle']}. {member['advice']}" if member["obstacle"] else member["download"]
    )
    if not detail or member["state"] == "revoked":
        return None
    return f"{label_of(member['peer'], member['invite_name'], '')} is {member['stage']}: {detail}"


def _print_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    table = Table(box=None, pad_edge=False)
    for column in columns:
        is_number = column in ("tokens merged", "missed", "members")
        table.add_column(column, justify="right" if is_number else "left", overflow="fold")
    for row in rows:
        table.add_row(*map(Text, row))
    print()
    Console(width=None if sys.stdout.isatty() else _PIPE_COLUMNS).print(table)
