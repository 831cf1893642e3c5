"""`p2pdiloco invite`, `members` and `revoke`: decide and show who is in the owner's run."""

import argparse
import json
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated

from rich.console import Console
from rich.table import Table
from rich.text import Text

from p2pdiloco.errors import UserError
from p2pdiloco.limits.times import read_instant
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.names import shown_name
from p2pdiloco.protocol.signed.credentials import NEVER
from p2pdiloco.protocol.signed.orders import OrderLog, Revocation, fingerprint
from p2pdiloco_bootstrap.membership.identity import public_key_of
from p2pdiloco_bootstrap.membership.invite import BOOTSTRAPS_MAX, PREFIX, read_invite
from p2pdiloco_daemon.cli.owned_run import OwnedRun, OwnerOptions, is_current
from p2pdiloco_daemon.options.flags import Flag, Nested, Operand, Options
from p2pdiloco_daemon.options.shared import JSON, invite_name
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MemberEntry, MembersFile
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import (
    ID_CHARS,
    SHARED_INVITE,
    InviteEntry,
    is_closed,
)
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_label import label_of
from p2pdiloco_daemon.owner.install_line import find_own_source
from p2pdiloco_daemon.status.figures import UNITS, JsonObject, plural
from p2pdiloco_daemon.storage.local_runs import Purpose

LIFETIME = "7d"
"""How long an invite admits newcomers, unless `--expires` says otherwise."""
LIFETIME_DAYS_MAX = 3650
"""The longest time that `--expires` accepts, which is ten years."""

UNCREDITED_SHARE = 0.01
"""Tokens that are credited to no member are reported above this share of the run's tokens.

A smaller share can result from rounding.
"""
_PIPE_COLUMNS = 200
"""The width of the tables, in characters, when the output is not a terminal."""
LISTED_MAX = 10
"""The most member ids that one line of the output lists."""

LAST_RELAY = (
    "warning: that was the run's last relay. Members who reach the others only through it are cut "
    "off: start another, and send them a new invite, with which `join` keeps their key and model"
)


def expiry(text: str) -> int:
    """Parses a time such as 30m, 7d or 18:00 into the instant that it names."""
    try:
        return int(read_instant(text, time.time(), None, LIFETIME_DAYS_MAX))
    except UserError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


@dataclass(frozen=True, kw_only=True)
class InviteOptions(OwnerOptions):
    name: Annotated[
        str,
        Flag(
            "who it is for; all members see this name, unless that person chooses another",
            parse=invite_name,
        ),
    ] = ""
    expires: Annotated[
        int,
        Flag(
            "how long it admits newcomers, such as 12h or 2w",
            parse=expiry,
            metavar="TIME",
            default_help=LIFETIME,
        ),
    ] = field(default_factory=lambda: expiry(LIFETIME))


def run_invite(options: InviteOptions) -> int:
    """Prints a new invite to the run.

    Whoever has it can join with any number of machines until it expires or is revoked; those that
    have joined stay members when it expires. Give each person an invite of their own, so that you
    can revoke it alone.

    Example: p2pdiloco invite --name anna
    """
    owned = OwnedRun.open(options)
    addresses = owned.members().addresses[:BOOTSTRAPS_MAX]
    if not addresses:
        raise UserError("the bootstrap peer's address is unknown; run `p2pdiloco bootstrap` first")
    expires_at = options.expires
    text, entry = owned.files.invite(owned.owner, addresses, expires_at, options.name)
    until = time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(expires_at))
    heading = f"invite {entry.label} to the run {owned.spec.name}, good until {until}:"
    print(heading, file=sys.stderr, flush=True)
    print(text, flush=True)
    source = find_own_source()
    notes = source.notes(is_script=bool(owned.spec.model.module))
    print(*source.join_lines(text, owned.spec), *notes, sep="\n", file=sys.stderr)
    print("send it privately: whoever has it can join, and read the run's data", file=sys.stderr)
    if owned.spec.security.robust and not options.name:
        print(SHARED_INVITE, file=sys.stderr)
    audience = owned.members().narrow_audience
    if audience:
        print(f"who can reach the bootstrap peer: {audience}", file=sys.stderr)
    if owned.members().is_finished or owned.files.orders().has_finish:
        print("the run has ended, so a newcomer only fetches the final model", file=sys.stderr)
    return 0


@dataclass(frozen=True, kw_only=True)
class MembersOptions(Options):
    json: Annotated[bool, JSON] = False
    owner: Annotated[OwnerOptions, Nested(without=("key",))]


def run_members(options: MembersOptions) -> int:
    """Lists what the bootstrap peer knows of each member.

    That is its invite's name, its stage and any obstacle, its merged tokens, when it was last seen,
    how many merges it has missed, and what it calls itself.

    Example: p2pdiloco members
    """
    listing = listing_of(OwnedRun.open(options.owner, Purpose.READ))
    if options.json:
        print(json.dumps(listing, indent=1))
    else:
        _show_listing(listing, time.time())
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


def _show_listing(listing: JsonObject, now: float) -> None:
    """Prints the listing as a headline, tables of the members and invites, and notes."""
    print(_headline(listing))
    if listing["members"]:
        _print_members(listing["members"], listing["num_orders"], now)
    if listing["invites"]:
        columns = ("invite", "name", "state", "members", "expires")
        _print_table(columns, [_invite_row(each) for each in listing["invites"]])
    notes = _listing_notes(listing, now)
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


def _listing_notes(listing: JsonObject, now: float) -> list[str]:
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


@dataclass(frozen=True, kw_only=True)
class RevokeOptions(OwnerOptions):
    target: Annotated[
        str, Operand("a member's id, or an invite's name, id or text", metavar="MEMBER|INVITE")
    ]
    keep_members: Annotated[
        bool, Flag("only close the invite to newcomers; those who have joined stay")
    ] = False


def run_revoke(options: RevokeOptions) -> int:
    """Shuts out a member or an invite, both of which `p2pdiloco members` lists.

    A revoked member is out for good, and its invite is closed to newcomers, since it could come
    back with a new key. A revoked invite shuts out all who came by it; they can return with
    another. The person whose invite it is gets none of your later runs, until you send a new
    invite.

    Example: p2pdiloco revoke anna
    """
    owned = OwnedRun.open(options)
    with owned.files.locked():
        known = owned.members()
        log = owned.files.orders()
        invites = {each.key: each for each in owned.files.read().invites}
        target = _revoked_target(options.target.strip(), owned, known, list(invites.values()))
        unrevoked = [
            m for m in known.members if m.invite and not log.revocation_of(m.peer, m.invite)
        ]
        body = _revocation(target, options.keep_members, unrevoked)
        if _changes_nothing(body, log, unrevoked):
            print(f"{options.target[:80]} is revoked already")
            return 0
        out_for_good = _revoke_for_later_runs(owned, body, unrevoked)
        order = owned.files.issue(log, owned.owner, body)
    for line in _describe_revocation(body, unrevoked, log, invites):
        print(line)
    for name in out_for_good:
        print(f"{name} gets none of your later runs either, until you send a new invite")
    staying = {
        member.peer for member in unrevoked if not log.revocation_of(member.peer, member.invite)
    }
    if known.relays and staying.isdisjoint(known.relays):
        print(LAST_RELAY)
    if body.kept and not is_current(known):
        print("whoever joined by it while the bootstrap peer was down needs a new invite")
    owned.spread(order)
    return 0


def _revoked_target(
    text: str, owned: OwnedRun, known: MembersFile, invites: Sequence[InviteEntry]
) -> MemberEntry | set[str]:
    """Returns the member that `text` refers to, or the keys of the invites that it refers to.

    `text` is a whole invite, an invite's name, the start of an invite's key, or the end of a peer
    id. A name stands for all invites that have it. A full peer id need not belong to a known
    member. Raises UserError if nothing matches, or more than one thing does.
    """
    if text.startswith(PREFIX):
        invite = read_invite(text)
        if invite.membership_id != owned.files.signed.membership_id:
            raise UserError(f"this is not an invite to the run {owned.spec.name}")
        return {invite.grant.invite}
    is_id = len(text) >= ID_CHARS
    if is_id and known.peer.endswith(text):
        raise UserError(f"{text} is the run's bootstrap peer, which cannot be revoked")
    named = {each.key for each in invites if text and each.name.casefold() == text.casefold()}
    keys = {each.key for each in invites} | {m.invite for m in known.members if m.invite}
    found: list[MemberEntry | set[str]] = [named] if named else []
    found += [{key} for key in sorted(keys) if is_id and key.startswith(text.lower())]
    found += [member for member in known.members if is_id and member.peer.endswith(text)]
    if not found and public_key_of(text):
        return MemberEntry(peer=text)
    if len(found) != 1:
        problem = "fits more than one member or invite" if found else "is no member or invite"
        raise UserError(
            f"{text[:80]!r} {problem} of the run {owned.spec.name}; `p2pdiloco members` lists "
            "them, and `--json` their full ids"
        )
    return found[0]


def _revocation(
    target: MemberEntry | set[str], keeps_members: bool, unrevoked: Sequence[MemberEntry]
) -> Revocation:
    """Returns the revocation of `target`, which is a member or a set of invites' keys.

    Revoking a member also closes its invite, but keeps the other members who joined with that
    invite.
    """
    members: tuple[PeerId, ...] = ()
    if isinstance(target, MemberEntry):
        if keeps_members:
            raise UserError("--keep-members is for revoking an invite, and this is a member")
        members = (PeerId(target.peer),)
        keeps_members = True
        invites = {target.invite} if target.invite else set()
    else:
        invites = target
    staying = [m.peer for m in unrevoked if m.invite in invites and m.peer not in members]
    fingerprints = tuple(map(fingerprint, staying)) if keeps_members else ()
    return Revocation(members, tuple(sorted(invites)), fingerprints)


def _revoke_for_later_runs(
    owned: OwnedRun, body: Revocation, unrevoked: Sequence[MemberEntry]
) -> list[str]:
    """Records the revocation for the owner's later runs, and returns whom they will not invite."""
    people = owned.files.people()
    staying = [member.peer for member in unrevoked if fingerprint(member.peer) in body.kept]
    return people.revoke(owned.files.signed.membership_id, body, staying) if people else []


def _changes_nothing(body: Revocation, log: OrderLog, unrevoked: Sequence[MemberEntry]) -> bool:
    """Returns whether the orders in `log` already have the whole effect of this revocation."""
    invited = (m for m in unrevoked if m.invite in body.invites)
    return (
        all(log.revocation_of(peer) for peer in body.members)
        and all(is_closed(log, key) for key in body.invites)
        and all(fingerprint(m.peer) in body.kept for m in invited)
    )


def _describe_revocation(
    body: Revocation,
    unrevoked: Sequence[MemberEntry],
    log: OrderLog,
    invites: dict[str, InviteEntry],
) -> list[str]:
    """Returns lines that say who is revoked and who stays. `log` must contain the revocation."""
    lines = [f"member {peer[-ID_CHARS:]} is revoked" for peer in body.members]
    for key in body.invites:
        label = invites[key].label if key in invites else key[:ID_CHARS]
        lines.append(f"invite {label} is closed to newcomers; `p2pdiloco invite` makes another")
    if not body.invites:
        lines.append("its invite is not known, so it can return with a new key; revoke that too")
    others = [m for m in unrevoked if m.invite in body.invites and m.peer not in body.members]
    for what, is_out in (("out with it", True), ("staying in", False)):
        peers = [m.peer for m in others if bool(log.revocation_of(m.peer, m.invite)) == is_out]
        if peers:
            ids = ", ".join(peer[-ID_CHARS:] for peer in peers[:LISTED_MAX])
            more = ", ..." if len(peers) > LISTED_MAX else ""
            lines.append(f"{what}: {plural(len(peers), 'member')} of that invite ({ids}{more})")
    return lines
