"""Finds members and serves files while a node is still fetching its own files."""

import asyncio
from contextlib import suppress

from p2pdiloco_bootstrap.http.peer_api import MESSAGE_BYTES_MAX, add_files
from p2pdiloco_bootstrap.libp2p.discovery import Discovery
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic, new_application
from p2pdiloco_daemon.member.provision.provisioner import Provisioner
from p2pdiloco_daemon.network.network import Network
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.training.shell.interface import Expected


async def find_members(network: Network, membership_id: str, storage: NodeStorage) -> list[str]:
    """Returns the other members: those in the DHT, and then those remembered on disk."""
    remembered = await storage.disk.run(storage.load_peers)
    host = network.host
    if host is None:
        return []
    found: list[str] = []
    with suppress(*Expected):
        members = await Discovery(host, membership_id).members()
        found = [member.peer for member in members]
    for peer in remembered.keys() - found:
        host.remember(peer, remembered[peer])
    return [peer for peer in (*found, *remembered) if peer != host.peer_id]


async def prepare_while_serving(
    provisioner: Provisioner,
    network: Network,
    membership_id: str,
    traffic: Traffic,
    storage: NodeStorage,
) -> None:
    """Provisions the node, and meanwhile serves the files that it already has.

    Otherwise, two restarted nodes that each lack a file of the other could wait for ever.
    """
    is_serving = asyncio.Event()

    async def serve(host: Host) -> None:
        host.consult(Discovery(host, membership_id))
        app = new_application(MESSAGE_BYTES_MAX)
        add_files(app, provisioner.store.served, traffic)
        async with host.serving(app):
            is_serving.set()
            await asyncio.Event().wait()

    async with network.working(serve):
        await is_serving.wait()
        await provisioner.prepare()
        await provisioner.build_first_states(storage)
