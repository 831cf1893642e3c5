"""Remembers whom the owner has invited to which run, so that a name means the same person again.

DIR/identity.key    the key of this machine's rendezvous
DIR/listen.json     its port
DIR/runs/ID.json    the personal invites of the membership with this id

A machine belongs to a person if it has joined any run with an invite of that person. It then gets
the invites that are made for the same person, and no others. It asks for them at the rendezvous, a
small peer with a lasting address on the owner's machine. A run's `subject` is a digest of its data
and its model. All calls block.
"""

import json
import re
from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel

from p2pdiloco.protocol.signed.orders import Revocation
from p2pdiloco_bootstrap.membership.certificate import Certificate, check_certificate
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.rendezvous import OFFERS_MAX, Offer, Rendezvous
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.storage.files import (
    disk_access,
    flocked,
    read_json,
    write_json,
    write_whole,
)
from p2pdiloco_daemon.storage.layout import is_in_use
from p2pdiloco_daemon.storage.local_runs import LocalPeer
from p2pdiloco_daemon.storage.node_directory import (
    IDENTITY_FILE,
    LISTEN_FILE,
    NodeDirectory,
    free_port,
)
from p2pdiloco_daemon.storage.ownership import claim_directory

PLACEHOLDER_PREFIX = "friend-"
"""Begins the names of the invites that `train` makes unasked."""

PORT_OFFSET = 20
"""The rendezvous first tries the port this far above the run's, beyond those of further runs."""


class PersonalInvite(BaseModel, frozen=True):
    """The newest copy of an invite that was made for one person."""

    name: str
    text: str
    kept: tuple[str, ...] | None = None
    """The only peers that a closed invite still admits. It is None while the invite is open, and
    empty once it is revoked."""
    is_withdrawn: bool = False
    """Whether a later start of the run has left the name out. A copy that was sent still admits."""

    @property
    def is_revoked(self) -> bool:
        return self.kept == ()

    @property
    def is_offered(self) -> bool:
        return not (self.is_revoked or self.is_withdrawn)


class InvitedRun(BaseModel, frozen=True):
    """A run for which the owner has named people."""

    membership_id: str
    owner: str
    """The public key of the run's owner."""
    directory: str
    """The directory of its bootstrap peer, as a URI, which can hold a name that is not UTF-8."""
    subject: str
    """A digest of the data and the model, which another try of the run shares."""
    invited_at: float
    invites: dict[str, PersonalInvite] = {}
    """The invites by their public keys."""

    def person(self, name: str) -> tuple[str, str]:
        """Returns the pair that identifies the person with this name across runs.

        A name that the owner has given means the same person in every run. A placeholder such as
        "friend-1" does so only among runs with the same subject, so its pair includes that.
        """
        key = name.casefold()
        return key, self.subject if _is_placeholder(key) else ""

    def offered_names(self) -> list[str]:
        """Returns the names whose invites still stand, each once."""
        offered = (each.name for each in self.invites.values() if each.is_offered)
        return list({name.casefold(): name for name in offered}.values())

    def invites_of(self, person: tuple[str, str]) -> list[PersonalInvite]:
        return [each for each in self.invites.values() if self.person(each.name) == person]


@dataclass(frozen=True, slots=True)
class People:
    """The people whom the owner has invited from this machine."""

    directory: Path

    def rendezvous(self, run_port: int) -> Rendezvous:
        """Returns this machine's rendezvous. The first call gives it a key and a port for good."""
        with self._locked():
            identity = Identity.load_or_create(self.directory / IDENTITY_FILE)
            port = NodeDirectory(self.directory, "", "", ()).last_port()
            if not port:
                wanted = run_port + PORT_OFFSET
                port = free_port("0.0.0.0", wanted if wanted < 1 << 16 else 0)
                port = port or free_port("0.0.0.0", 0)
                write_whole(self.directory / LISTEN_FILE, json.dumps(port).encode(), ())
        return Rendezvous(identity.peer_id, port)

    def run(self, membership_id: str) -> InvitedRun | None:
        is_id = re.fullmatch("[0-9a-f]+", membership_id)  # A stranger may have sent it.
        return read_json(self._path(membership_id), InvitedRun) if is_id else None

    def record(self, run: InvitedRun, key: str, name: str, text: str) -> None:
        """Adds an invite to those of `run`. One that was closed stays so."""
        with self._locked():
            stored = self.run(run.membership_id) or run
            kept = stored.invites[key].kept if key in stored.invites else None
            invites = stored.invites | {key: PersonalInvite(name=name, text=text, kept=kept)}
            self._write(run.model_copy(update={"invited_at": stored.invited_at}), invites)

    def withdraw(self, membership_id: str, names: Collection[str]) -> None:
        """Stops offering a run to these people, until an invite is recorded for them again."""
        with self._locked():
            if run := self.run(membership_id):
                withdrawn = {
                    key: invite.model_copy(update={"is_withdrawn": True})
                    for key, invite in run.invites.items()
                    if invite.name in names
                }
                self._write(run, run.invites | withdrawn)

    def of_last_try(self, subject: str) -> list[str]:
        """Returns the names in the newest run on this subject whose invites still stand."""
        tries = [run for run in self._runs() if run.subject == subject]
        return tries[-1].offered_names() if tries else []

    def last_named(self) -> list[str]:
        """Returns the standing names of the newest run for which the owner has given any."""
        for run in reversed(self._runs()):
            if names := [name for name in run.offered_names() if not _is_placeholder(name)]:
                return names
        return []

    def earlier_invites(self, run: InvitedRun, name: str) -> list[PersonalInvite]:
        """Returns the invites that the person with this name in `run` has had to other runs."""
        others = (each for each in self._runs() if each.membership_id != run.membership_id)
        return [invite for each in others for invite in each.invites_of(run.person(name))]

    def revoke(self, membership_id: str, order: Revocation, staying: Sequence[str]) -> list[str]:
        """Applies a run's revocation to later runs, and returns the names of those who are out.

        Closing an invite to newcomers keeps the peers in `staying`. Any other revocation ends all
        of the person's invites, because a machine has another key in each run.
        """
        if self.run(membership_id) is None:
            return []
        with self._locked():
            run = self.run(membership_id)
            assert run
            if staying and not order.members:
                self._close(run, order.invites, tuple(staying))
                return []
            names = {run.invites[key].name for key in order.invites if key in run.invites}
            persons = set(map(run.person, names))
            for each in self._runs():
                theirs = [k for k, its in each.invites.items() if each.person(its.name) in persons]
                self._close(each, theirs, ())
        return sorted(names)

    def holder_of(self, certificate: Certificate, peer: str, now: float) -> tuple[str, str] | None:
        """Returns the person whose machine `peer` is, or None. Raises CertificateError."""
        run = self.run(certificate.membership_id)
        invite = run.invites.get(certificate.invite) if run else None
        if run is None or invite is None:
            return None
        check_certificate(certificate, run.membership_id, run.owner, peer)
        if invite.kept is not None and peer not in invite.kept:
            return None
        # As at a run's gate, an expired invite still counts if members (its sponsors) have
        # countersigned the certificate, and none of them is revoked.
        sponsors = (run.invites.get(link.credential.invite) for link in certificate.links[1:])
        is_broken = any(each and each.is_revoked for each in sponsors)
        is_sponsored = certificate.admitted_at is not None and not is_broken
        is_valid = is_sponsored or now < certificate.credential.grant.expires_at
        return run.person(invite.name) if is_valid else None

    def offers_for(self, person: tuple[str, str]) -> tuple[Offer, ...]:
        """Returns the person's invites to the signed runs that are being served."""
        offers = []
        for run in self._runs():
            invites = [each for each in run.invites_of(person) if each.is_offered]
            directory = Path.from_uri(run.directory)
            members = read_members(directory) if invites else None
            if not (members and members.is_running and is_in_use(directory)):
                continue
            if LocalPeer.read(directory).membership_id == run.membership_id:
                is_open = invites[-1].kept is None and not members.is_ending
                offers.append(Offer(invite=invites[-1].text, is_open=is_open))
        return tuple(offers[:OFFERS_MAX])

    def _runs(self) -> list[InvitedRun]:
        """Returns all runs, the oldest first."""
        found = (read_json(path, InvitedRun) for path in self.directory.glob("runs/*.json"))
        return sorted(filter(None, found), key=lambda run: run.invited_at)

    def _close(self, run: InvitedRun, keys: Collection[str], kept: tuple[str, ...]) -> None:
        closed = {
            key: invite.model_copy(update={"kept": kept})
            for key, invite in run.invites.items()
            if key in keys and not invite.is_revoked
        }
        if closed:
            self._write(run, run.invites | closed)

    def _write(self, run: InvitedRun, invites: dict[str, PersonalInvite]) -> None:
        write_json(self._path(run.membership_id), run.model_copy(update={"invites": invites}))

    def _path(self, membership_id: str) -> Path:
        return self.directory / "runs" / f"{membership_id}.json"

    def _locked(self) -> AbstractContextManager[None]:
        with disk_access(self.directory):
            claim_directory(self.directory)
        return flocked(self.directory / "people.lock")


def _is_placeholder(name: str) -> bool:
    return bool(re.fullmatch(rf"{PLACEHOLDER_PREFIX}\d+", name.casefold()))
