"""Builds the parts that every node has before its core: its page's routes and its network.

A member's node and the owner's differ in how they get their key, their gate and their run.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from aiohttp import web

from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.network.network import Network, running_network
from p2pdiloco_daemon.status.app import Act, ReadStatus, build_app
from p2pdiloco_daemon.training.assembly import PeerContext
from p2pdiloco_daemon.training.reporting.status import StatusBuilder
from p2pdiloco_daemon.training.rl.openai.routes import Completions
from p2pdiloco_daemon.training.shell.periodic import SettleRequest
from p2pdiloco_daemon.training.shell.pressure import ServedLog


class LocalRequests:
    """Takes what programs on this machine ask of a node's learner, even before there is one."""

    def __init__(self, *, expects_worker: bool) -> None:
        self.settle = SettleRequest()
        self.served = ServedLog()
        self.completions = Completions(expects_worker=expects_worker)

    def page(
        self,
        read_status: ReadStatus,
        token: str,
        act: Act,
        goes_on: Callable[[], bool] = lambda: False,
    ) -> web.Application:
        """Returns the status page with the routes of these requests. See `build_app`."""
        return build_app(
            read_status,
            token,
            settle=self.settle,
            take_served=self.served.take,
            complete=self.completions.handle,
            act=act,
            goes_on=goes_on,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeParts(PeerContext):
    """The parts of a node that may learn."""

    control: Controller
    requests: LocalRequests


@asynccontextmanager
async def limited_network(
    host_options: Callable[[], HostOptions],
    control: Controller,
    status: StatusBuilder,
    on_end: Callable[[], object],
    must_relay: bool = False,
) -> AsyncIterator[Network]:
    """Runs the network within the node's limits, and shows it in the status."""
    async with running_network(
        host_options,
        on_end,
        status.traffic,
        upload_cap=control.upload_bytes_per_s,
        is_traffic_limited=control.limits.traffic is not None,
        must_relay=must_relay,
    ) as network:
        status.network = network
        control.follow(network)
        yield network
