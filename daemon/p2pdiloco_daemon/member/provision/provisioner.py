"""Fetches everything that the learner's first step needs, after checking what is on disk.

Meanwhile the node serves the files that it has. The core fetches the trained weights itself, and
`show_fetches` shows the progress of that.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from p2pdiloco.data.sharding.held_out import ALL_TRAINED, is_all_trained
from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.optim.replica import Replica
from p2pdiloco.spec import RunFile, RunSpec
from p2pdiloco.spec.files import (
    HELD_OUT_SHARD,
    RunFiles,
    base_files,
    first_shard,
    listed,
    row_files,
    training_shards,
)
from p2pdiloco.spec.genesis import HUB_WEIGHTS_FILE
from p2pdiloco_bootstrap.http.download import Download
from p2pdiloco_bootstrap.http.peer_api import MESSAGE_BYTES_MAX, add_files
from p2pdiloco_bootstrap.libp2p.discovery import Discovery
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic, new_application
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.provision.base_model import BaseFetcher, bulk_files
from p2pdiloco_daemon.member.provision.first_states import FirstStates
from p2pdiloco_daemon.member.provision.own_data import own_paths, tokenize
from p2pdiloco_daemon.member.provision.peers import Donors, PeerFetcher, Unavailable
from p2pdiloco_daemon.member.provision.shards import ShardKeeper
from p2pdiloco_daemon.member.provision.store import FileStore
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.network.network import Network
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport
from p2pdiloco_daemon.training.shell.interface import Expected

RETRY_S = (2.0, 30.0)
"""The first and the longest pause after a failure. The pause doubles each time."""

FETCH_POLL_S = 0.5

FETCHING_FILES = "Fetching the files that the first step needs."

Fetch = Callable[[str], Awaitable[None]]
"""Fetches the run's files whose names have this prefix, and keeps trying until it has them."""


class Provisioner:
    """Prepares a node's files in the right order.

    `store` holds the files that this node serves. `shards` is None unless the learner reads data
    that the run carries.
    """

    def __init__(
        self,
        spec: RunSpec,
        options: NodeOptions,
        node_key: str,
        exchange: Exchange,
        donors: Donors,
        report: ProvisionReport,
        store: FileStore,
        prepare_workload: Callable[[Fetch], Awaitable[None]] | None = None,
    ) -> None:
        self._spec = spec
        self._options = options
        self._report = report
        self._prepare_workload = prepare_workload
        self._files = RunFiles.in_directory(options.directory)
        self._reads_data = not options.compute.attach
        self._is_own = self._reads_data and spec.data.source == "own"
        self.store = store
        base = base_files(spec)
        self._peers = PeerFetcher(exchange, donors, self.store, report, bulk_files(base))
        self._base = BaseFetcher(base, self.store, self._peers, report, exchange.throttle)
        self._exchange = exchange
        self._unwanted: set[RunFile] = set()
        self.shards: ShardKeeper | None = None
        reads_shards = self._reads_data and not self._is_own
        shards = training_shards(spec) if reads_shards else None
        if shards:
            first = first_shard(spec.seed, node_key, len(shards))
            self.shards = ShardKeeper(shards, first, self.store, self._peers, report)

    async def prepare(self) -> None:
        """Fetches the tokenizer, the base model and the first data.

        It retries for ever, and reports what is in the way. It raises UserError for a problem that
        waiting cannot solve.
        """
        spec = self._spec
        options = self._options
        stage = self._report.in_stage
        self._require_tokenizer()
        if await asyncio.to_thread(self._files.are_rows_deleted):
            self._unwanted = set(row_files(spec))
            self.shards = None
        paths = await self._choose_data()
        wanted = list(listed(spec))
        if paths:  # `data/` then holds the member's own shards
            wanted = [file for file in wanted if not file.name.startswith("data/")]
        with stage(Cause.STARTING, "Checking the run's files that are on disk."):
            await self.store.scan(wanted)
        if self._prepare_workload:
            await self._prepare_workload(self._fetch)
        if options.base:
            with stage(Cause.STARTING, f"Checking the base model in {options.base}."):
                await self._retry(partial(self._base.take_from, options.base))
        await self._fetch("tokenizer/", "model/")
        if paths:
            with stage(Cause.PREPARING_DATA, "Preparing this machine's data."):
                await tokenize(
                    spec,
                    self._files,
                    paths,
                    options.flags.set,
                    self._report,
                    options.forkserver,
                )
        with stage(Cause.FETCHING_BASE, "Fetching the base model."):
            await self._retry(self._base.fetch)
        if self.shards:
            await self._fetch(f"data/{HELD_OUT_SHARD}")
            with stage(Cause.FETCHING_FILES, FETCHING_FILES):
                await self._retry(self.shards.fetch_first)

    def give_up_rows(self) -> None:
        """Stops serving the owner's rows, and says on the page that they are gone."""
        self.store.withdraw(row_files(self._spec))
        self._report.set_data_source("deleted from this machine, since the run is over")
        if self.shards:
            self._report.set_shards(0, len(training_shards(self._spec)))
            self._report.set_problem(None)

    async def build_first_states(self, storage: NodeStorage) -> None:
        """Builds the first weights of a run without an adapter from the hub, where that pays.

        Call it after `prepare`.
        """
        begins_with_checkpoint = self._spec.adapter is None and not self._spec.predecessor
        if begins_with_checkpoint and listed(self._spec, HUB_WEIGHTS_FILE):
            first_states = FirstStates(
                self._spec, storage, self.store, self._exchange, self._peers.donors, self._report
            )
            with self._report.in_stage(Cause.FETCHING_BASE, "Fetching the first weights."):
                await first_states.build(self._options.forkserver)

    def _require_tokenizer(self) -> None:
        """Refuses a run that names a tokenizer but does not carry it.

        That name may be a path on the owner's machine, which must not be opened here.
        """
        if self._spec.data.tokenizer != "bytes" and not listed(self._spec, "tokenizer/"):
            raise UserError(
                "this run does not carry its tokenizer; ask its owner to start a new run"
            )

    async def _choose_data(self) -> list[str]:
        """Reports where the data comes from, and returns the member's own paths, if any."""
        if self._is_own:
            paths = await asyncio.to_thread(own_paths, self._files, self._options.flags.data)
            self._report.set_data_source(f"{', '.join(paths)}, which never leaves this machine")
            return paths
        if not self._reads_data:
            self._report.set_data_source("read by the attached script")
        if self.shards:
            self._report.set_data_source("carried by the run, fetched from peers as needed")
            if is_all_trained(self._spec):
                self._report.add_data_note(ALL_TRAINED)
        return []

    async def _fetch(self, *prefixes: str) -> None:
        with self._report.in_stage(Cause.FETCHING_FILES, FETCHING_FILES):
            for prefix in prefixes:
                for file in listed(self._spec, prefix):
                    if file not in self._unwanted:
                        await self._retry(partial(self._peers.fetch, file))

    async def _retry(self, step: Callable[[], Awaitable[None]]) -> None:
        """Repeats `step` until it succeeds, and reports each failure as the current problem."""
        pause_s, longest_s = RETRY_S
        while True:
            try:
                await step()
            except (Unavailable, StoreError) as error:
                self._report.set_problem(f"{error} This node keeps trying.", error)
            else:
                self._report.set_problem(None)
                return
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, longest_s)
            self._peers.donors.look_again()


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


async def show_fetches(replica: Replica, exchange: Exchange, report: ProvisionReport) -> None:
    """Shows a bar while a fragment is missing or its state is being fetched. Runs for ever."""
    while True:
        missing = _missing_fragments(replica)
        if missing:
            await _show_bar("Fetching the current weights", missing, replica, exchange, report)
        elif _arriving_states(exchange):
            await _show_bar("Catching up with the run", set(), replica, exchange, report)
        await asyncio.sleep(FETCH_POLL_S)


async def _show_bar(
    what: str, missing: set[int], replica: Replica, exchange: Exchange, report: ProvisionReport
) -> None:
    """Shows one progress bar until no state is missing or arriving.

    The bar covers all fragments if any is missing, and otherwise only those being fetched.
    """
    counted = range(len(replica.fragments)) if missing else ()
    sizes = {p: replica.state_bytes(p) for p in counted}
    done: dict[int, int] = {}
    with report.working(what, is_transfer=True) as progress:
        while True:
            arriving = _arriving_states(exchange)
            lacking = _missing_fragments(replica) | set(arriving)
            if not lacking:
                return
            for p, body in arriving.items():
                done[p] = body.num_bytes_received
                sizes[p] = body.num_bytes_wanted
            done_bytes = sum(done.get(p, 0) if p in lacking else size for p, size in sizes.items())
            progress(done_bytes, sum(sizes.values()))
            await asyncio.sleep(FETCH_POLL_S)


def _missing_fragments(replica: Replica) -> set[int]:
    return {p for p in range(len(replica.fragments)) if replica.state(p) is None}


def _arriving_states(exchange: Exchange) -> dict[int, Download]:
    """Returns the downloads of states that are under way, by fragment."""
    downloads = {}
    for path, body in exchange.arriving.items():
        if path.startswith("/v1/state/"):
            fragment = int(path.split("/")[3])
            downloads[fragment] = body
    return downloads
