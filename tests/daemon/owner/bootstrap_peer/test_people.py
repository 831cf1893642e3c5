"""Whom the owner's rendezvous gives which invites."""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
from admission_builders import DAY_S, Owner

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import Revocation
from p2pdiloco_bootstrap.membership.certificate import (
    Certificate,
    CertificateError,
    bootstrap_peer_certificate,
)
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MembersFile, write_members
from p2pdiloco_daemon.owner.bootstrap_peer.files.people import InvitedRun, People
from p2pdiloco_daemon.storage.files import lock_directory


@dataclass
class Run:
    """A run that is being served."""

    people: People
    owner: Owner
    invited: InvitedRun
    directory: Path

    def invite(self, name: str, key: Identity | None = None) -> Identity:
        key = key or Identity.generate()
        self.people.record(self.invited, key.public_key, name, f"{name} to {self.directory.name}")
        return key

    def admit(self, name: str) -> Certificate:
        return self.owner.certificate(Identity.generate().peer_id, self.invite(name))

    def revoke(self, order: Revocation, *staying: str) -> list[str]:
        return self.people.revoke(self.owner.membership_id, order, staying)


class Machine:
    """The owner's machine."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.people = People(folder / "people")
        self._folder = folder
        self._stack = stack

    def serve(self, name: str, subject: str = "chats") -> Run:
        owner = Owner(name.encode().hex())
        directory = self._folder / name
        self._stack.enter_context(lock_directory(directory))
        (directory / "join.json").write_text(f'{{"run_id": "{owner.membership_id}"}}')
        write_members(directory, MembersFile(is_running=True))
        invited = InvitedRun(
            membership_id=owner.membership_id,
            owner=owner.key.public_key,
            directory=directory.as_uri(),
            subject=subject,
            invited_at=len(list(self._folder.iterdir())),
        )
        return Run(self.people, owner, invited, directory)

    def answer(self, certificate: Certificate, days_later: int = 0) -> list[str] | None:
        now = time.time() + days_later * DAY_S
        person = self.people.holder_of(certificate, certificate.credential.peer, now)
        return person and [offer.invite for offer in self.people.offers_for(person)]


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    with ExitStack() as stack:
        yield Machine(tmp_path, stack)


def test_a_member_gets_only_the_invites_that_are_made_for_her_name(machine: Machine) -> None:
    first = machine.serve("first")
    anna, ben = first.admit("anna"), first.admit("ben")
    machine.serve("second", "salaries").invite("Anna")

    assert machine.answer(anna) == ["anna to first", "Anna to second"]
    assert machine.answer(ben) == ["ben to first"]


def test_a_made_up_name_carries_over_only_to_the_same_data(machine: Machine) -> None:
    friend = machine.serve("first").admit("friend-1")
    machine.serve("again").invite("friend-1")
    machine.serve("other", "salaries").invite("friend-1")

    assert machine.answer(friend) == ["friend-1 to first", "friend-1 to again"]


def test_a_run_that_is_not_served_is_not_offered(machine: Machine) -> None:
    first = machine.serve("first")
    anna = first.admit("anna")
    write_members(first.directory, MembersFile(is_running=False))

    assert machine.answer(anna) == []


def test_a_certificate_serves_only_its_own_peer(machine: Machine) -> None:
    anna = machine.serve("first").admit("anna")

    with pytest.raises(CertificateError):
        machine.people.holder_of(anna, Identity.generate().peer_id, time.time())


def test_an_invite_that_another_key_has_granted_is_refused(machine: Machine) -> None:
    first = machine.serve("first")
    forger = Owner(first.owner.membership_id)

    with pytest.raises(CertificateError):
        machine.answer(forger.certificate(Identity.generate().peer_id, first.invite("anna")))


@pytest.mark.parametrize("membership_id", ["", "../identity", "cd" * 16])
def test_a_certificate_of_no_known_run_is_nobodys(machine: Machine, membership_id: str) -> None:
    key = machine.serve("first").invite("anna")

    assert machine.answer(Owner(membership_id).certificate("peer", key)) is None


def test_an_expired_invite_serves_only_a_machine_that_has_joined_in_time(machine: Machine) -> None:
    first = machine.serve("first")
    unused = first.admit("anna")
    node = Identity.generate()
    sponsor = bootstrap_peer_certificate(first.owner.key, first.owner.membership_id, node.peer_id)
    joined = unused.extended(unused.countersign(node, int(time.time())), sponsor)

    assert machine.answer(unused, days_later=2) is None
    assert machine.answer(joined, days_later=2) == ["anna to first"]


@pytest.mark.parametrize("names_the_node", [False, True])
def test_a_revocation_holds_until_a_fresh_invite(machine: Machine, names_the_node: bool) -> None:
    first, second = machine.serve("first"), machine.serve("second")
    first_key = first.invite("anna")
    old = first.owner.certificate(Identity.generate().peer_id, first_key)
    revoked = second.admit("anna")
    members = (PeerId(revoked.credential.peer),) if names_the_node else ()

    assert second.revoke(Revocation(members, (revoked.invite,))) == ["anna"]
    first.invite("anna", first_key)  # A resumed run prints the same invite again.
    fresh = machine.serve("third").admit("anna")

    assert machine.answer(old) is machine.answer(revoked) is None
    assert machine.answer(fresh) == ["anna to third"]


def test_a_closed_invite_keeps_its_members_and_admits_no_newcomer(machine: Machine) -> None:
    first = machine.serve("first")
    key = first.invite("anna")
    member, newcomer = (first.owner.certificate(Identity.generate().peer_id, key) for _ in "12")

    assert first.revoke(Revocation((), (key.public_key,)), member.credential.peer) == []

    assert machine.answer(member) and machine.answer(newcomer) is None


def test_another_try_keeps_the_people_who_are_not_revoked(machine: Machine) -> None:
    machine.serve("first").invite("dora")
    second = machine.serve("second")
    keys = [second.invite(name) for name in ("anna", "ben", "cyd")]
    second.revoke(Revocation((), (keys[1].public_key,)))
    machine.serve("other", "salaries").invite("eve")

    assert machine.people.of_last_try("chats") == ["anna", "cyd"]
    assert machine.people.of_last_try("recipes") == []


def test_the_last_named_people_are_neither_placeholders_nor_revoked(machine: Machine) -> None:
    assert machine.people.last_named() == []
    machine.serve("first").invite("dora")
    second = machine.serve("second")
    keys = [second.invite(name) for name in ("anna", "ben", "friend-1")]
    second.revoke(Revocation((), (keys[1].public_key,)))
    machine.serve("other", "salaries").invite("friend-1")

    assert machine.people.last_named() == ["anna"]


def test_a_name_that_a_later_start_leaves_out_is_not_offered_the_run(machine: Machine) -> None:
    anna = machine.serve("first").admit("anna")
    second = machine.serve("second", "salaries")
    key = second.invite("anna")

    machine.people.withdraw(second.owner.membership_id, ["anna"])
    assert machine.answer(anna) == ["anna to first"]
    assert machine.people.of_last_try("salaries") == []

    second.invite("anna", key)
    assert machine.answer(anna) == ["anna to first", "anna to second"]


def test_the_rendezvous_keeps_its_key_and_port(machine: Machine) -> None:
    assert machine.people.rendezvous(21_000) == machine.people.rendezvous(22_000)
