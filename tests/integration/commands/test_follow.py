"""`join --follow` takes the owner's next runs, and only those that name its user."""

import asyncio
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
from three_runs import FRIENDS, inputs_of, play

from benchmarks.harness.daemons import LEAVE_S, PATIENCE_S, PagedDaemon, wait_until
from benchmarks.harness.friends import Home, invites_of, until_exported, until_waiting
from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import socket_prefix
from p2pdiloco_bootstrap.libp2p.p2pd.p2pd import running_p2pd
from p2pdiloco_bootstrap.libp2p.transport.streams import new_session, open_http, peer_url
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership.gate import VISIT_HEADER
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(1200)]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def owner(tmp_path: Path, stack: ExitStack) -> Home:
    return Home(tmp_path / "me", stack)


@pytest.fixture
def home(tmp_path: Path, stack: ExitStack) -> Home:
    return Home(tmp_path / "anna", stack)


def train(owner: Home, name: str, num_machines: int = 2) -> PagedDaemon:
    return owner.train(*inputs_of(owner, name), "--invite=anna", f"--wait-for={num_machines}")


def until_in(follower: PagedDaemon, run: str) -> None:
    follower.until(run, lambda status: status["run"]["name"] == run and status["fragments"])


def test_a_friend_takes_the_next_run_with_her_limits_and_one_base(owner: Home, home: Home) -> None:
    first = train(owner, "sums")
    anna = home.join(invites_of(first)["anna"], "--follow", "--upload=50mbit")
    until_in(anna, "sums")
    assert anna.get()["follows"].endswith(", as anna.")
    until_exported(first)
    until_waiting(anna, ["follows the owner of the run sums, as anna"])
    assert not any("libtorch" in each.path for each in anna.daemon().memory_maps())

    until_exported(owner.train(str(owner.folder / "sums.toml"), "--lr=1e-4", "--wait-for=2"))

    status = until_waiting(anna, ["It has trained sums-2, sums."])
    assert status["control"]["limits"]["upload"].startswith("50") and status["result"]
    bases = [node / "run-files/base/model.safetensors" for node in home.nodes]
    assert len(bases) == 2 and bases[0].samefile(bases[1])
    [first_node] = [node for node in home.nodes if str(node) != status["directory"]]
    assert len(list(first_node.glob("fragments/0000/*.snapshot"))) == 1
    assert main(["export", str(home.folder / "hers"), "--from", str(first_node)]) == 0
    hers, owners = home.folder / "hers", owner.folder / "sums-model"
    assert (hers / "model.safetensors").read_bytes() == (owners / "model.safetensors").read_bytes()
    assert main(["leave", "--dir", str(first_node)]) == 0
    assert anna.process.wait(LEAVE_S) == 0


@pytest.mark.exhaustive
def test_friends_take_only_the_runs_that_name_them(
    owner: Home, tmp_path: Path, stack: ExitStack
) -> None:
    homes = {name: Home(tmp_path / name, stack) for name in FRIENDS}

    def refuses_earlier_members(third: PagedDaemon) -> None:
        address = read_invite(invites_of(third)["anna"]).bootstraps[0]
        signed = read_signed_spec(Path(third.get()["directory"]))
        assert signed and signed.spec.manifest
        rows = next(file for file in signed.spec.manifest.files if file.name.startswith("data/"))
        for node in (*homes["ben"].nodes, *homes["cyd"].nodes):
            for path in ("/v1/spec", f"/v1/file/{rows.sha256}"):
                refusal = asyncio.run(ask_as(node, address, path))
                assert refusal == (403, "members only; refused: a certificate for another run")

    play(owner, homes, during_third=refuses_earlier_members)


async def ask_as(node: Path, address: str, path: str) -> tuple[int, str]:
    """Asks a peer for `path`, with the key and the certificate of this node."""
    transport, peer = multiaddrs.split_peer(address)
    with socket_prefix(node / "asking") as sockets:
        flags = [f"-listen=/unix{sockets}p2pd.sock", f"-id={node}/identity.key", "-noListenAddrs=1"]
        async with running_p2pd(flags):
            control = P2pdClient(f"{sockets}p2pd.sock")
            await control.connect(peer, [multiaddrs.encode(transport)])
            headers = {VISIT_HEADER: (node / "certificate.bin").read_bytes().hex()}
            async with (
                new_session(partial(open_http, control)) as session,
                session.get(peer_url(peer, path), headers=headers) as response,
            ):
                return response.status, await response.text()


@pytest.mark.exhaustive
def test_of_two_runs_a_friend_finishes_one_first_and_leaves_one_that_is_given_up(
    owner: Home, home: Home
) -> None:
    given_up = train(owner, "sums", num_machines=3)
    invite = invites_of(given_up)["anna"]
    anna = home.join(invite, "--follow")
    until_in(anna, "sums")
    given_up.kill()

    second = train(owner, "second", num_machines=3)
    until_in(anna, "second")
    third = train(owner, "third")
    third.line_starting("reached at ")
    anna.kill()
    anna = home.join(invite, "--follow")  # Her first line leads to her newest run.
    until_in(anna, "second")
    assert main(["start", "--dir", second.get()["directory"]]) == 0

    until_exported(second)
    until_exported(third)
    until_waiting(anna, ["It has trained third, second."])


@pytest.mark.exhaustive
def test_a_run_beyond_her_limits_is_passed_over_and_both_see_why(owner: Home, home: Home) -> None:
    first = train(owner, "sums")
    anna = home.join(invites_of(first)["anna"], "--follow")
    until_exported(first)
    directory = until_waiting(anna)["directory"]
    assert main(["limit", "--memory", "600MB", "--dir", directory]) == 0

    second = train(owner, "second")
    until_waiting(anna, ["has passed over the run second", "the limit is 600"])
    wait_until("the owner's warning", lambda: "its memory limit is too low" in second.words())

    assert main(["limit", "--memory", "none", "--dir", directory]) == 0
    until_exported(second)


@pytest.mark.exhaustive
def test_her_own_data_goes_only_into_the_run_for_which_she_gave_it(owner: Home, home: Home) -> None:
    def train_on_own(name: str) -> PagedDaemon:
        return owner.train(*inputs_of(owner, name), "--own-data", "--invite=anna", "--wait-for=2")

    first = train_on_own("sums")
    words = [invites_of(first)["anna"], "--follow", f"--data={owner.folder}/sums.jsonl"]
    anna = home.join(*words)
    until_exported(first)

    second = train_on_own("second")
    until_waiting(anna, ["has passed over", "--data"])
    wait_until("the owner's warning", lambda: "its own data is missing" in second.words())
    anna.process.send_signal(signal.SIGINT)
    assert anna.process.wait(LEAVE_S) == 0
    anna = home.join(*words)
    until_waiting(anna, ["has passed over", "--data"])
    anna.leave()

    home.join(*words[1:])
    until_exported(second)


@pytest.mark.exhaustive
def test_a_bare_join_only_tells_of_the_new_run(owner: Home, home: Home) -> None:
    first = train(owner, "sums")
    anna = home.join(invites_of(first)["anna"], "--follow")
    until_exported(first)
    until_waiting(anna)
    anna.leave()
    train(owner, "second").line_starting("reached at ")

    anna = home.join()

    assert anna.process.wait(PATIENCE_S) == 0
    assert "the owner has a new run for you; `p2pdiloco join --follow` takes it" in anna.words()
    assert len(home.nodes) == 1
