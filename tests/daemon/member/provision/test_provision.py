"""A node gets the run's files from peers, a folder or a hub, all of them served on loopback."""

import asyncio
import hashlib
import random
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from cases import exhaustive
from full_disk import FullDisk
from huggingface_hub import constants as hub_settings
from yarl import URL

from p2pdiloco import spec as specs
from p2pdiloco.errors import UserError
from p2pdiloco.models.memory.fit import Preferences
from p2pdiloco.spec.files import RunFiles, base_files, first_shard, listed, shard_name, shards_in
from p2pdiloco_bootstrap.http import download
from p2pdiloco_bootstrap.http.peer_api import add_files
from p2pdiloco_bootstrap.libp2p.transport.serving import (
    Traffic,
    new_application,
    send_body,
    serving_on_tcp,
)
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.option_checks import require_suitable
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.member.provision import base_model, hub_files, peers, provisioner, shards
from p2pdiloco_daemon.member.provision.store import FileStore
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport

pytestmark = [pytest.mark.loopback, pytest.mark.timeout(180)]

WEIGHTS = "base/model.safetensors"
SHARDS = [f"data/{shard_name(index)}" for index in range(6)]
SMALL = ["tokenizer/tokenizer.json", "model/generation_config.json", "data/held-out.shard"]
CONTENT = {name: random.Random(name).randbytes(900) for name in SMALL + SHARDS}
CONTENT[WEIGHTS] = random.Random(0).randbytes(50_500)
DIGESTS = {name: hashlib.sha256(content).hexdigest() for name, content in CONTENT.items()}
FIRST = first_shard(0, "me", len(SHARDS))
SPEC = specs.RunSpec(
    name="run",
    model=specs.ModelSpec(checkpoint="/owner/model"),
    adapter=specs.AdapterSpec(),
    genesis=specs.GenesisSpec(
        num_parameters=1,
        tensors=(specs.TensorLayout(name="w", shape=(1,)),),
        state_digests=("0" * 64,) * 6,
        manifest=specs.Manifest(
            task="chat",
            files=tuple(
                specs.RunFile(name=name, num_bytes=len(CONTENT[name]), sha256=digest)
                for name, digest in DIGESTS.items()
            ),
            footprint=specs.Footprint(
                **{
                    name: 1
                    for name, field in specs.Footprint.model_fields.items()
                    if field.annotation is int
                }
            ),
            hub=specs.HubSource(repository="some/model", revision="main"),
            versions={},
        ),
    ),
)


def write(path: Path, content: bytes) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return path


class Swarm:
    """A joining node, and donors of which the one called "first" is the bootstrap peer."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.spec = SPEC
        self.options = NodeOptions(flags=JoinOptions(dir=root))
        self.files = RunFiles.in_directory(root)
        self.report = ProvisionReport()
        self.offers: dict[str, dict[str, Path]] = {"first": {}}
        self.traffic: dict[str, Traffic] = {}
        self.relayed: set[str] = set()

    def offer(self, donor: str, names: Iterable[str] = CONTENT, *, wrong: bool = False) -> None:
        for name in names:
            path = write(self.root / donor / name, CONTENT[name][:: -1 if wrong else 1])
            self.offers.setdefault(donor, {})[DIGESTS[name]] = path

    def sent(self, donor: str) -> int:
        """Rounded, to leave out the single bytes that were asked for to find donors."""
        return self.traffic[donor].up.total() // 100 * 100

    def holds(self, *names: str) -> bool:
        paths = {name: self.files.root / name for name in names}
        return all(p.exists() and p.read_bytes() == CONTENT[name] for name, p in paths.items())

    @asynccontextmanager
    async def node(self) -> AsyncIterator[provisioner.Provisioner]:
        async with AsyncExitStack() as stack:
            urls = {}
            for donor, files in self.offers.items():
                app, self.traffic[donor] = new_application(1), Traffic()
                add_files(app, files, self.traffic[donor])
                urls[donor] = await stack.enter_async_context(serving_on_tcp(app))
            session = await stack.enter_async_context(aiohttp.ClientSession())
            exchange = Exchange(session, Traffic(), lambda peer, path: URL(urls[peer] + path))
            found = peers.Donors(
                exchange,
                ["first"],
                lambda: asyncio.sleep(0, list(urls)),
                lambda peer: peer not in self.relayed,
            )
            store = FileStore(self.files.root, self.report)
            yield provisioner.Provisioner(
                self.spec, self.options, "me", exchange, found, self.report, store
            )

    async def join(self) -> None:
        async with self.node() as node:
            await node.prepare()

    async def join_despite(self, problem: str, mend: Callable[[], None]) -> None:
        joining = asyncio.create_task(self.join())
        while problem not in (self.report.files.problem or ""):
            await asyncio.wait((joining,), timeout=0.01)
            assert not joining.done(), joining.result()
        mend()
        await joining
        assert self.report.files.problem is None


@pytest.fixture
def swarm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Swarm:
    monkeypatch.setattr(download, "CHUNK_BYTES", 1000)
    monkeypatch.setattr(download, "PATIENCE_S", 60.0)
    monkeypatch.setattr(download, "STALLED_S", 60.0)
    monkeypatch.setattr(peers, "GRACE_S", 60.0)
    monkeypatch.setattr(peers, "SEGMENT_BYTES", 16_000)
    monkeypatch.setattr(provisioner, "RETRY_S", (0.05, 0.05))
    monkeypatch.setattr(hub_settings, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(hub_settings, "HF_HUB_OFFLINE", True)
    return Swarm(tmp_path)


def test_the_first_step_needs_one_training_shard(swarm: Swarm) -> None:
    swarm.offer("first")
    asyncio.run(swarm.join())
    assert swarm.holds(WEIGHTS, *SMALL, SHARDS[FIRST])
    assert shards_in(swarm.files.data) == [FIRST]
    assert swarm.report.files.base_source == "from peers, because HF_HUB_OFFLINE is set"


def test_a_small_base_passes_a_free_relay(swarm: Swarm) -> None:
    swarm.offer("first")
    swarm.relayed.add("first")
    asyncio.run(swarm.join())
    assert swarm.holds(WEIGHTS)


def test_a_large_base_waits_for_a_direct_path(
    swarm: Swarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base_model, "RELAYED_BASE_BYTES_MAX", len(CONTENT[WEIGHTS]) - 1)
    swarm.offer("first")
    swarm.relayed.add("first")

    def connect_directly() -> None:
        assert swarm.report.error_type is peers.TooLargeForRelay
        assert swarm.sent("first") < len(CONTENT[WEIGHTS])
        swarm.relayed.clear()

    asyncio.run(swarm.join_despite("--base FOLDER", connect_directly))
    assert swarm.holds(WEIGHTS) and swarm.report.error_type is None


@pytest.mark.parametrize(("num_files", "num_bulk"), [(2, 0), (3, 3)])
def test_the_relays_budget_covers_all_files_of_a_base_together(
    num_files: int, num_bulk: int
) -> None:
    assert SPEC.genesis and SPEC.manifest
    half = peers.RELAYED_BASE_BYTES_MAX // 2
    files = tuple(
        specs.RunFile(name=f"base/{n}.safetensors", num_bytes=half, sha256="0" * 64)
        for n in range(num_files)
    )
    manifest = SPEC.manifest.model_copy(update={"files": files})
    genesis = SPEC.genesis.model_copy(update={"manifest": manifest})
    base = base_files(SPEC.model_copy(update={"genesis": genesis}))
    assert len(base_model.bulk_files(base)) == num_bulk


def test_enough_members_spare_the_bootstrap_peer(swarm: Swarm) -> None:
    for donor in ("first", *"abcd"):
        swarm.offer(donor)
    asyncio.run(swarm.join())
    assert swarm.sent("first") == 0 and all(map(swarm.sent, "abcd"))


@pytest.mark.parametrize("honest", ["first", "a"])
def test_donors_of_wrong_bytes_are_got_around(swarm: Swarm, honest: str) -> None:
    for donor in ("first", *"abc"):
        swarm.offer(donor, wrong=donor != honest)
    asyncio.run(swarm.join())
    assert swarm.holds(WEIGHTS, *SMALL, *(SHARDS[i] for i in shards_in(swarm.files.data)))


@pytest.mark.parametrize(
    ("kept", "sent"),
    [(CONTENT[WEIGHTS][:20_100], 30_400), (bytes(500), 100_500), (bytes(60_000), 50_500)],
    ids=["intact", "damaged", "too long"],
)
def test_an_unfinished_file_is_resumed(swarm: Swarm, kept: bytes, sent: int) -> None:
    swarm.offer("first", SMALL + SHARDS)
    swarm.offer("a", [WEIGHTS])
    write(swarm.files.root / "partial" / DIGESTS[WEIGHTS], kept)
    asyncio.run(swarm.join())
    assert swarm.holds(WEIGHTS) and swarm.sent("a") == sent


def test_a_changed_link_is_replaced_and_never_written_through(swarm: Swarm) -> None:
    swarm.offer("first")
    mine = write(swarm.root / "mine" / "renamed.safetensors", CONTENT[WEIGHTS])
    swarm.options = replace(swarm.options, base=mine.parent)
    asyncio.run(swarm.join())
    assert mine.samefile(swarm.files.root / WEIGHTS)
    mine.write_bytes(bytes(50_500))
    swarm.options = replace(swarm.options, base=None)
    asyncio.run(swarm.join())
    assert swarm.holds(WEIGHTS) and swarm.sent("first") == 50_500
    assert mine.read_bytes() == bytes(50_500)


def test_other_weights_in_the_base_folder_are_refused_by_name(swarm: Swarm) -> None:
    mine = write(swarm.root / "mine" / "model.safetensors", bytes(50_500))
    swarm.options = replace(swarm.options, base=mine.parent)
    with pytest.raises(UserError, match=r"mine/model\.safetensors differs"):
        asyncio.run(swarm.join())


def test_a_file_without_a_donor_is_named_and_waited_for(swarm: Swarm) -> None:
    asyncio.run(
        swarm.join_despite("tokenizer.json: no reachable peer", lambda: swarm.offer("first"))
    )


def test_a_full_disk_is_named_and_waited_for(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    swarm.offer("first")
    disk = FullDisk(monkeypatch)
    disk.is_full = True
    asyncio.run(swarm.join_despite("free some space", lambda: setattr(disk, "is_full", False)))


def test_the_next_obtainable_shards_are_kept_within_the_budget(
    swarm: Swarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shards, "BUDGET_BYTES", 0)
    order = [(FIRST + ahead) % 6 for ahead in range(6)]
    swarm.offer("first", CONTENT.keys() - {SHARDS[order[0]], SHARDS[order[2]]})

    async def scenario() -> None:
        async with swarm.node() as node:
            await node.prepare()
            assert node.shards and shards_in(swarm.files.data) == [order[1]]
            node.shards.on_opened(order[1])
            assert not await node.shards.fetch_ahead()
            assert "repeats the shards that it holds (3 of 6)" in str(swarm.report.files.problem)
            node.shards.on_opened(order[3])
            assert await node.shards.fetch_ahead()
            assert shards_in(swarm.files.data) == sorted(order[3:])
            assert set(node.store.served) == {f.sha256 for f in listed(SPEC) if swarm.holds(f.name)}

    asyncio.run(scenario())


def test_the_cached_base_is_copied_where_it_cannot_be_linked(
    swarm: Swarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: Path, target: Path) -> None:
        raise PermissionError

    monkeypatch.setattr(Path, "hardlink_to", refuse)
    monkeypatch.setattr(Path, "symlink_to", refuse)
    swarm.offer("first", SMALL + SHARDS)
    write(swarm.root / "cache/models--some--model/snapshots/0/model.safetensors", CONTENT[WEIGHTS])
    asyncio.run(swarm.join())
    assert swarm.holds(WEIGHTS) and "hub cache" in str(swarm.report.files.base_source)


def use_hub(url: str, swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub_settings, "HF_HUB_OFFLINE", False)
    monkeypatch.setenv("HF_ENDPOINT", url)
    monkeypatch.setenv("HF_HOME", str(swarm.root / "hub-home"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")
    monkeypatch.setenv("HF_HUB_DOWNLOAD_TIMEOUT", "3600")
    monkeypatch.setenv("no_proxy", "127.0.0.1")


@pytest.mark.parametrize(
    ("answer", "told"),
    [
        (lambda request: send_body(request, CONTENT[WEIGHTS], "", Traffic()), "from the hub"),
        exhaustive(lambda _: asyncio.sleep(0, web.Response(body=CONTENT[WEIGHTS])), "from the hub"),
        (lambda _: asyncio.sleep(0, web.Response(body=bytes(50_500))), "on the hub differs"),
        exhaustive(lambda _: asyncio.sleep(0, web.Response(status=401)), "HTTP 401"),
    ],
    ids=["resumes", "ignores the range", "differs", "gated"],
)
def test_the_hub_comes_before_peers(
    swarm: Swarm,
    monkeypatch: pytest.MonkeyPatch,
    answer: Callable[[web.Request], Awaitable[web.StreamResponse]],
    told: str,
) -> None:
    monkeypatch.setattr(hub_files, "HUB_ANSWER_S", 100.0)
    swarm.offer("first")
    write(swarm.files.root / "partial" / DIGESTS[WEIGHTS], CONTENT[WEIGHTS][:777])

    async def handle(request: web.Request) -> web.StreamResponse:
        return await answer(request)

    async def scenario() -> None:
        hub = web.Application()
        hub.router.add_get("/some/model/resolve/main/model.safetensors", handle)
        async with serving_on_tcp(hub) as url:
            use_hub(url, swarm, monkeypatch)
            await swarm.join()

    asyncio.run(scenario())
    assert swarm.holds(WEIGHTS) and told in str(swarm.report.files.base_source)


def test_a_silent_hub_is_given_up(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub_files, "HUB_ANSWER_S", 0.2)
    monkeypatch.setattr(hub_files, "UNREACHED_PATIENCE_S", 0.0)
    swarm.offer("first")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        use_hub(f"http://127.0.0.1:{silent.getsockname()[1]}", swarm, monkeypatch)
        asyncio.run(swarm.join())
    assert swarm.holds(WEIGHTS) and "made no progress" in str(swarm.report.files.base_source)


def test_missing_own_data_is_refused_before_any_download(swarm: Swarm) -> None:
    swarm.spec = SPEC.model_copy(update={"data": specs.DataSpec(source="own")})
    with pytest.raises(UserError, match="name yours with --data"):
        asyncio.run(swarm.join())


def test_own_shards_are_not_served_even_if_the_manifest_lists_them(
    swarm: Swarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(provisioner, "tokenize", lambda *_: asyncio.sleep(0))
    swarm.spec = SPEC.model_copy(update={"data": specs.DataSpec(source="own")})
    swarm.options = NodeOptions(flags=JoinOptions(dir=swarm.root, data=("mine.txt",)))
    swarm.offer("first")
    write(swarm.files.root / SHARDS[0], CONTENT[SHARDS[0]])

    async def scenario() -> None:
        async with swarm.node() as node:
            await node.prepare()
            assert swarm.files.data not in {path.parent for path in node.store.served.values()}

    asyncio.run(scenario())


def test_options_that_the_run_cannot_honour_are_refused(swarm: Swarm) -> None:
    in_4bit = ComputeOptions(preferences=Preferences(precision="4bit"))
    for flag, options in {
        "--data": NodeOptions(flags=JoinOptions(dir=swarm.root, data=("mine.txt",))),
        "--base": replace(swarm.options, base=swarm.root),
        "--precision 4bit": replace(swarm.options, compute=in_4bit),
    }.items():
        with pytest.raises(UserError, match=f"leave out {flag}"):
            require_suitable(options, specs.RunSpec(name="plain"))
