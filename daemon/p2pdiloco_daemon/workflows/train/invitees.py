"""Decides whom `train` invites, and tells the owner which of them are members already."""

from collections.abc import Sequence

from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.owner.bootstrap_peer.files.people import PLACEHOLDER_PREFIX
from p2pdiloco_daemon.system.terminal import say

INVITES_MAX = 16
"""The most invites that `train` prints, because more would scroll out of a terminal.

`p2pdiloco invite` makes any number of further ones.
"""


def choose_invitees(given: Sequence[str], files: OwnerFiles, num_own: int) -> tuple[str, ...]:
    """Returns the names for which invites are printed.

    Names of the form friend-N are added until there is at least one, and enough for the members
    that the run waits for, beside the `num_own` nodes of the owner.
    """
    names = _named(given, files)
    num_wanted = min(INVITES_MAX, max(1, files.run.spec.sync.wait_for - num_own))
    num_missing = max(0, num_wanted - len(names))
    placeholders = [f"{PLACEHOLDER_PREFIX}{number}" for number in range(1, num_wanted + 1)]
    unused = [name for name in placeholders if name not in names]
    invitees = (*names, *unused[:num_missing])
    _tell_of_members(invitees, files)
    return invitees


def _named(given: Sequence[str], files: OwnerFiles) -> Sequence[str]:
    """Returns the `given` names, or else those of the last start.

    A new run takes those of the last try on the same data and model. A machine that follows the
    owner no longer gets the run if the `given` names leave its user out.
    """
    earlier = files.invitees()
    people = files.people()
    if people is None:
        return given or earlier
    membership_id = files.run.membership_id
    if given:
        if left_out := set(earlier).difference(given):
            people.withdraw(membership_id, left_out)
        return given
    if not (earlier or files.run.run_id):
        return people.of_last_try(files.invited_run().subject)
    run = people.run(membership_id)
    withdrawn = {each.name for each in run.invites.values() if each.is_withdrawn} if run else ()
    return [name for name in earlier if name not in withdrawn]


def _tell_of_members(invitees: Sequence[str], files: OwnerFiles) -> None:
    """Says which of the invitees need not be sent their invites, and which must be."""
    people = files.people()
    if people is None:
        return
    run = files.invited_run()
    members = []
    for name in invitees:
        earlier = people.earlier_invites(run, name)
        if any(not invite.is_revoked for invite in earlier):
            members.append(name)
        elif earlier:
            say(f"{name} was revoked, and takes part again only if you send the new invite")
    if members:
        are = "is a member" if len(members) == 1 else "are members"
        say(
            f"{', '.join(members)} {are} already, and `p2pdiloco join --follow` takes this run by "
            "itself; the invites below are for a new machine or a script"
        )
