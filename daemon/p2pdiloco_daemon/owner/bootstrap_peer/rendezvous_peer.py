"""Runs this machine's rendezvous beside a bootstrap peer; see `membership/rendezvous.py`.

Of several runs at once, the one that holds the lock answers for all, and another takes over when it
ends. A rendezvous that cannot start never ends the run.
"""

import asyncio
import logging
import time
from contextlib import suppress
from typing import Any

from p2pdiloco.errors import DirectoryInUseError, P2PDilocoError, PeerError
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.membership.certificate import unpack_certificate
from p2pdiloco_bootstrap.membership.relay_urls import is_url
from p2pdiloco_bootstrap.membership.rendezvous import (
    EXCHANGE_TIMEOUT_S,
    RENDEZVOUS_PROTOCOL,
    Answer,
    Question,
)
from p2pdiloco_daemon.network.network import running_network
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.people import People
from p2pdiloco_daemon.relay.directory import closed_gate
from p2pdiloco_daemon.status.stages import MemberObstacle
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.node_directory import IDENTITY_FILE

POLL_S = 2.0
"""How often a run without the rendezvous looks whether it should start it."""
RETRY_S = 15.0
"""The pause after the rendezvous has failed, as when its port is taken."""
QUESTIONS_MAX = 16
"""The most questions that are read at once. The limit is needed because anybody can send one."""

logger = logging.getLogger(__name__)


async def keep_rendezvous(options: BootstrapPeerOptions) -> None:
    """Answers for this machine once the run has a personal invite, until cancelled."""
    people = await asyncio.to_thread(options.owner_files.people)
    if people is None:
        return
    while not await asyncio.to_thread(people.run, options.run.membership_id):  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
    level = logging.WARNING
    while True:
        try:
            await _serve(people, options)
        except* DirectoryInUseError:
            await asyncio.sleep(POLL_S)
        except* (P2PDilocoError, OSError) as errors:
            why = errors.exceptions[0]
            logger.log(level, "machines that run `join --follow` cannot find this run: %s", why)
            level = logging.DEBUG
            await asyncio.sleep(RETRY_S)


async def _serve(people: People, options: BootstrapPeerOptions) -> None:
    flags = options.flags
    rendezvous = await asyncio.to_thread(people.rendezvous, flags.port)
    with await asyncio.to_thread(lock_directory, people.directory):
        host_options = HostOptions(
            identity_path=people.directory / IDENTITY_FILE,
            gate=await asyncio.to_thread(closed_gate, people.directory),
            listen=(flags.listen, rendezvous.port),
            upnp=not flags.no_upnp,
            tunnel_relays=tuple(filter(is_url, options.meeting.names)),
            tunnel="on",
        )
        if options.announced and not host_options.tunnel_relays:
            options.say(f"for `join --follow`, also forward TCP port {rendezvous.port}")
        ended = asyncio.Event()
        # A traffic-limited network relays for nobody.
        opening = running_network(lambda: host_options, ended.set, is_traffic_limited=True)
        async with opening as network, network.working(_Desk(people).attend):
            await ended.wait()


class _Desk:
    """Answers the questions that reach the rendezvous."""

    def __init__(self, people: People) -> None:
        self._people = people
        self._slots = asyncio.Semaphore(QUESTIONS_MAX)
        self._full_disks: set[tuple[str, str]] = set()

    async def attend(self, host: Host) -> None:
        await host.answer(RENDEZVOUS_PROTOCOL, self._converse)

    async def _converse(self, info: Any, reader: asyncio.StreamReader, writer: Any) -> None:
        if not self._slots.locked():
            with suppress(OSError, ValueError, PeerError):
                async with self._slots, asyncio.timeout(EXCHANGE_TIMEOUT_S):
                    question = Question.model_validate_json(await reader.readline())
                    peer = info.peer_id.to_base58()
                    answer = await asyncio.to_thread(self._answer, peer, question)
                    writer.write(f"{answer.model_dump_json()}\n".encode())
                    await reader.read(1)  # Wait until the sender hangs up.
        writer.transport.abort()

    def _answer(self, peer: str, question: Question) -> Answer:
        certificate = unpack_certificate(bytes.fromhex(question.certificate))
        person = self._people.holder_of(certificate, peer, time.time())
        if person is None:
            return Answer(is_member=False)
        offers = self._people.offers_for(person)
        if offers and question.is_disk_full and person not in self._full_disks:
            self._full_disks.add(person)
            name, _ = person
            logger.warning(
                "member %s passes this run over: %s", name, MemberObstacle.DISK_FULL.words
            )
        return Answer(is_member=True, offers=offers)
