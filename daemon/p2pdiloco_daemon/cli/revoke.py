"""`p2pdiloco revoke MEMBER|INVITE`: bans a member from the run, or closes an invite."""

import argparse
from collections.abc import Sequence

from p2pdiloco.errors import UserError
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import OrderLog, Revocation, fingerprint
from p2pdiloco_bootstrap.membership.identity import public_key_of
from p2pdiloco_bootstrap.membership.invite import PREFIX, read_invite
from p2pdiloco_daemon.cli.peers.owner import OwnedRun, add_run_options, is_current
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MemberEntry, MembersFile
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import ID_CHARS, InviteEntry, is_closed
from p2pdiloco_daemon.status.figures import plural

LISTED_MAX = 10
"""The most member ids that one line of the output lists."""

LAST_RELAY = (
    "warning: that was the run's last relay. Members who reach the others only through it are cut "
    "off: start another, and send them a new invite, with which `join` keeps their key and model"
)


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "revoke",
        description="A revoked member is out for good, and its invite is closed to newcomers, "
        "since it could come back with a new key. A revoked invite shuts out all who came by it; "
        "they can return with another. `p2pdiloco members` lists both. The person whose invite it "
        "is gets none of your later runs, until you send a new invite.",
    )
    parser.add_argument(
        "target", metavar="MEMBER|INVITE", help="a member's id, or an invite's name, id or text"
    )
    parser.add_argument(
        "--keep-members",
        action="store_true",
        help="only close the invite to newcomers, and keep those who have joined",
    )
    add_run_options(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    owned = OwnedRun.open(arguments.dir, arguments.wanted_run, arguments.key)
    with owned.files.locked():
        known = owned.members()
        log = owned.files.orders()
        invites = {each.key: each for each in owned.files.read().invites}
        target = _find(arguments.target.strip(), owned, known, list(invites.values()))
        inside = [m for m in known.members if m.invite and not log.revocation_of(m.peer, m.invite)]
        body = _revocation(target, arguments.keep_members, inside)
        if _changes_nothing(body, log, inside):
            print(f"{arguments.target[:80]} is revoked already")
            return 0
        out_for_good = _revoke_for_later_runs(owned, body, inside)
        order = owned.files.issue(log, owned.owner, body)
    for line in _describe(body, inside, log, invites):
        print(line)
    for name in out_for_good:
        print(f"{name} gets none of your later runs either, until you send a new invite")
    staying = {
        member.peer for member in inside if not log.revocation_of(member.peer, member.invite)
    }
    if known.relays and staying.isdisjoint(known.relays):
        print(LAST_RELAY)
    if body.kept and not is_current(known):
        print("whoever joined by it while the bootstrap peer was down needs a new invite")
    owned.spread(order)
    return 0


def _find(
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
    target: MemberEntry | set[str], keeps_members: bool, inside: Sequence[MemberEntry]
) -> Revocation:
    """Returns the revocation of `target`. `inside` lists the members that are not revoked yet.

    Revoking a member also closes its invite, but keeps the other members who joined with that
    invite.
    """
    members: tuple[PeerId, ...] = ()
    if isinstance(target, MemberEntry):
        if keeps_members:
            raise UserError("--keep-members is for revoking an invite, and this is a member")
        members = (PeerId(target.peer),)
        keeps_members = True
        target = {target.invite} if target.invite else set()
    staying = [m.peer for m in inside if m.invite in target and m.peer not in members]
    fingerprints = tuple(map(fingerprint, staying)) if keeps_members else ()
    return Revocation(members, tuple(sorted(target)), fingerprints)


def _revoke_for_later_runs(
    owned: OwnedRun, body: Revocation, inside: Sequence[MemberEntry]
) -> list[str]:
    """Returns the names of the people whose machines the owner's later runs will not invite."""
    people = owned.files.people()
    staying = [member.peer for member in inside if fingerprint(member.peer) in body.kept]
    return people.revoke(owned.files.signed.membership_id, body, staying) if people else []


def _changes_nothing(body: Revocation, log: OrderLog, inside: Sequence[MemberEntry]) -> bool:
    """Returns whether the orders in `log` already have the whole effect of this revocation."""
    invited = (m for m in inside if m.invite in body.invites)
    return (
        all(log.revocation_of(peer) for peer in body.members)
        and all(is_closed(log, key) for key in body.invites)
        and all(fingerprint(m.peer) in body.kept for m in invited)
    )


def _describe(
    body: Revocation, inside: Sequence[MemberEntry], log: OrderLog, invites: dict[str, InviteEntry]
) -> list[str]:
    """Returns lines that say who is revoked and who stays. `log` must contain the revocation."""
    lines = [f"member {peer[-ID_CHARS:]} is revoked" for peer in body.members]
    for key in body.invites:
        label = invites[key].label if key in invites else key[:ID_CHARS]
        lines.append(f"invite {label} is closed to newcomers; `p2pdiloco invite` makes another")
    if not body.invites:
        lines.append("its invite is not known, so it can return with a new key; revoke that too")
    others = [m for m in inside if m.invite in body.invites and m.peer not in body.members]
    for what, is_out in (("out with it", True), ("staying in", False)):
        peers = [m.peer for m in others if bool(log.revocation_of(m.peer, m.invite)) == is_out]
        if peers:
            ids = ", ".join(peer[-ID_CHARS:] for peer in peers[:LISTED_MAX])
            more = ", ..." if len(peers) > LISTED_MAX else ""
            lines.append(f"{what}: {plural(len(peers), 'member')} of that invite ({ids}{more})")
    return lines
