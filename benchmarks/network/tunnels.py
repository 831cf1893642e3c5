"""Do homes behind NATs connect with no VPN, open port or server of their own?

    python -m benchmarks.network.tunnels             every case
    python -m benchmarks.network.tunnels faults      one of them

Every home has 20 Mbit/s up and 100 down, and the round trip between any two hosts is 40 ms. Daemons
are real, have the default settings, and train a Llama of 0.12 M parameters at a slowed pace. A
relay in the lab stands in for the public ones; see `benchmarks.harness.network.stand_in_relay`.

five-homes  an owner and four members, one behind a symmetric NAT, finish a run; the owner's machine
            is off for a while. Before that, a member tries to join such a run without the tunnel.
pace        merges per minute, direct pairs and the relay's bytes, with an owner and three members
            behind ordinary NATs, in four arms:
              tunnel    no flags
              own       `--relay TICKET`, so members meet at the run's own relay
              circuits  the same without the tunnel, as in earlier releases
              vpn       every host can be dialed, which is a shared VPN without its overhead
faults      the time until a member is merged with others again, after each of four faults
owner-away  what a member sends four relays in the sixth to ninth minute after the owner's machine
            has vanished, and how soon it has a path to the bootstrap peer once that is back
cost        the tunnel's CPU time and memory for a large body, beside TCP; see `tunnel_cost`
"""

import argparse
import json
import time
from collections.abc import Callable
from itertools import combinations
from pathlib import Path
from typing import Any

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess, wait_until
from benchmarks.harness.network.homes_swarm import SPEC
from benchmarks.harness.network.lab import interface_bytes
from benchmarks.harness.network.stand_in_relay import NUM_RELAYS
from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from benchmarks.network.tunnel_cost import measure_cost
from benchmarks.network.tunnel_swarm import HOME_LINK, ROUND_TRIP_S, Arm, Friends, running_friends
from p2pdiloco_daemon.status.view import JsonObject

Figures = dict[str, Any]

END_TOKENS = 60_000
"""Five members train this in a minute and a half."""
OWNER_OFF_S = 30.0
NO_TUNNEL_S = 20.0
"""The time for which a member tries to find a run without the tunnel."""
DIRECT_WITHIN_S = 10.0
WARM_UP_S = 20.0
WINDOW_S = 60.0
RELAY_OFF_S = 10.0
AWAY_S = 300.0
AWAY_WINDOW_S = 240.0
"""This ends before the member stops sending heartbeats to the owner's node."""


def five_homes(keep: Path | None) -> Figures:
    spec = f"{SPEC}[end]\ntokens = {END_TOKENS}\n"
    with running_friends(Arm.NONE, ("ann",), keep=keep and keep / "without") as friends:
        friends.nodes[0].get()
        time.sleep(NO_TUNNEL_S)
        without = friends.nodes[0].get()["findings"][0]["cause"]
    names = ("ann", "bob", "cyd", "dan")
    with running_friends(Arm.TUNNEL, names, "dan", spec, keep and keep / "with") as friends:
        swarm, members = friends.swarm, friends.nodes
        owners_node = friends.join("owners-node", friends.lab.hosts["owner"])
        swarm.wait_until_together()
        swarm.wait_for_merges(1)
        paths = _kinds_of_pairs(friends.nodes)
        owners_node.leave()
        swarm.first.leave()
        before = sum(swarm.head())
        time.sleep(OWNER_OFF_S)
        merges_meanwhile = sum(swarm.head()) - before
        swarm.start_first()
        members.append(swarm.rejoin("owners-node"))
        swarm.first.until("the run's end", lambda status: status["state"] == "finished")
        exit_codes = [member.process.wait(PATIENCE_S) for member in members]
    return {
        "without_the_tunnel": without,
        "direct_pairs": f"{paths.count('direct')} of {len(paths)}",
        "relayed_pairs": f"{paths.count('relayed')} of {len(paths)}",
        "merges_while_the_owner_is_off": merges_meanwhile,
        "members_that_finished": f"{exit_codes.count(0)} of {len(members)}",
    }


def pace(arm: Arm, keep: Path | None) -> Figures:
    """The relay's share is all that its interface has sent, over the payloads that all nodes have
    sent. Both count from the start, so they include the first weights and every handshake. The
    probes of the uplinks are no payload. A run's own relay also sends probes of its own, so what it
    has received tells better what it has passed on."""
    with running_friends(arm, ("ann", "bob", "cyd"), keep=keep) as friends:
        kinds = _kinds_after_a_while(friends)
        friends.swarm.wait_until_together()
        time.sleep(WARM_UP_S)
        before, started = sum(friends.swarm.head()), time.monotonic()
        time.sleep(WINDOW_S)
        merges = sum(friends.swarm.head()) - before
        minutes = (time.monotonic() - started) / 60
        traffic = [each.get()["traffic"] for each in (friends.swarm.first, *friends.nodes)]
        with friends.lab.hosts["relay"].open_counters() as counters:
            relays_bytes, relays_received_bytes = interface_bytes(counters)
        carried_bytes = friends.stand_in.carried_bytes() if friends.stand_in else None
    by_kind = (item for each in traffic for item in each["by_kind"].items())
    payload_bytes = sum(count["sent_bytes"] for kind, count in by_kind if kind != "probe")
    return {
        "direct_pairs_after_10_s": f"{kinds.count('direct')} of {len(kinds)}",
        "merges_per_minute": round(merges / minutes, 1),
        "payload_mb": round(payload_bytes / 1e6, 1),
        "relays_interface_mb": round(relays_bytes / 1e6, 2),
        "relays_received_mb": round(relays_received_bytes / 1e6, 2),
        "relays_share": round(relays_bytes / payload_bytes, 3),
        "datagrams_relayed_mb": carried_bytes and round(carried_bytes / 1e6, 2),
    }


def faults(keep: Path | None) -> Figures:
    """Ann's NAT is ordinary. Cyd's is symmetric, so she depends on the relay."""
    with running_friends(Arm.TUNNEL, ("ann", "bob", "cyd"), "cyd", keep=keep) as friends:
        lab, relay = friends.lab, friends.stand_in
        ann, bob, cyd = friends.nodes
        assert relay

        def kill_tunnel() -> None:
            tunnel = ann.tunnel_process()
            assert tunnel
            tunnel.kill()

        def kill_relay() -> None:
            relay.kill()
            time.sleep(RELAY_OFF_S)
            relay.start()

        cases: dict[str, tuple[NodeProcess, Callable[[], None]]] = {
            "killed_tunnel": (ann, kill_tunnel),
            f"relay_killed_for_{RELAY_OFF_S:.0f}_s": (cyd, kill_relay),
            "new_outer_address": (ann, lambda: lab.move(lab.hosts["ann"])),
            "udp_blocked": (ann, lambda: lab.block_udp(lab.hosts["ann"])),
        }
        figures: Figures = {}
        for name, (victim, cause_fault) in cases.items():
            friends.swarm.wait_until_together()
            friends.wait_until_merged_with_others(victim)
            wait_until("a direct pair", lambda: _kind_of_pair(ann, bob) == "direct")
            started = time.monotonic()
            cause_fault()
            friends.wait_until_merged_with_others(victim)
            figures[f"{name}_back_after_s"] = round(time.monotonic() - started)
        bob.post("pause", b"{}")
        bob.until("the pause", lambda status: status["state"] == "paused")
        wait_until("its processes to end", lambda: bob.network_process() is None)
        return figures | {"tunnel_runs_while_paused": bob.tunnel_process() is not None}


def owner_away(keep: Path | None) -> Figures:
    """Ann looks for both of the owner's peers. The relays' bytes are those of their interface."""
    with running_friends(Arm.TUNNEL, ("ann",), keep=keep, num_relays=NUM_RELAYS) as friends:
        lab, swarm, ann = friends.lab, friends.swarm, friends.nodes[0]
        owners_node = friends.join("owners-node", lab.hosts["owner"])
        friends.wait_until_merged_with_others(ann)
        lab.unplug(lab.hosts["owner"])
        owners_node.end()
        swarm.first.end()
        time.sleep(AWAY_S)

        def read_counts() -> tuple[int, int, int]:
            with lab.hosts["relay"].open_counters() as counters:
                return *interface_bytes(counters), ann.get()["control"]["traffic_bytes"]

        before = read_counts()
        time.sleep(AWAY_WINDOW_S)
        counts = zip(before, read_counts(), strict=True)
        received, sent, counted = ((new - old) / AWAY_WINDOW_S for old, new in counts)
        lab.plug(lab.hosts["owner"])
        started = time.monotonic()
        owner = swarm.start_first()
        wait_until("a path", lambda: _kind_between(ann.get(), owner.get()) in ("direct", "relayed"))
        return {
            "sent_to_relays_bytes_per_s": round(sent),
            "received_from_relays_bytes_per_s": round(received),
            "both_as_the_node_counts_them": round(counted),
            "owner_found_after_s": round(time.monotonic() - started),
        }


CASES: dict[str, Callable[[Path | None], Figures]] = {
    "five-homes": five_homes,
    "pace-tunnel": lambda keep: pace(Arm.TUNNEL, keep),
    "pace-vpn": lambda keep: pace(Arm.VPN, keep),
    "pace-own": lambda keep: pace(Arm.OWN, keep),
    "pace-circuits": lambda keep: pace(Arm.CIRCUITS, keep),
    "faults": faults,
    "owner-away": owner_away,
    "cost": lambda _keep: measure_cost(),
}


def _kinds_after_a_while(friends: Friends) -> list[str]:
    """Returns the path of each pair, `DIRECT_WITHIN_S` after its first dial has ended."""
    pairs = list(combinations((friends.swarm.first, *friends.nodes), 2))
    met_at: dict[int, float] = {}
    kinds: dict[int, str] = {}

    def have_all_been_judged() -> bool:
        statuses = {each: each.status() for each in (friends.swarm.first, *friends.nodes)}
        for number, (one, other) in enumerate(pairs):
            kind = _kind_between(statuses[one], statuses[other])
            if kind and number not in kinds:
                waited_s = time.monotonic() - met_at.setdefault(number, time.monotonic())
                if waited_s >= DIRECT_WITHIN_S:
                    kinds[number] = kind
        time.sleep(0.3)
        return len(kinds) == len(pairs)

    wait_until("all pairs to meet", have_all_been_judged)
    return list(kinds.values())


def _kinds_of_pairs(nodes: list[NodeProcess]) -> list[str | None]:
    return [_kind_of_pair(one, other) for one, other in combinations(nodes, 2)]


def _kind_of_pair(one: NodeProcess, other: NodeProcess) -> str | None:
    return _kind_between(one.get(), other.get())


def _kind_between(one: JsonObject | None, other: JsonObject | None) -> str | None:
    if one is None or other is None:
        return None
    paths = one["network"]["paths"]
    return next((path["kind"] for path in paths if path["peer"] == other["peer_id"]), None)


def report(stored: dict[str, Figures]) -> str:
    rows = [
        (case, name.replace("_", " "), json.dumps(value).replace('"', ""))
        for case in CASES
        for name, value in stored.get(case, {}).items()
    ]
    heading = "# Tunnels\n\nMade by `python -m benchmarks.network.tunnels`, which has the method."
    return f"{heading}\n\n{table(('case', 'figure', 'value'), rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.network.tunnels",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"pace, {', '.join(CASES)}")
    parser.add_argument("--keep", type=Path, help="a folder in which directories and logs stay")
    parser.add_argument("--output", type=Path, default=RESULTS / "tunnels")
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - {"pace", *CASES}:
        parser.error(f"there is no case {min(unknown)}; choose from pace, {', '.join(CASES)}")
    settings = {"link": HOME_LINK, "round_trip_s": ROUND_TRIP_S, "spec": SPEC}
    for case in CASES:
        if case.startswith(tuple(arguments.cases) or ""):
            found = CASES[case](arguments.keep and arguments.keep / case) | machine()
            stored = read_json(arguments.output) | {case: found}
            write(arguments.output, stored, report(stored), settings, case)


if __name__ == "__main__":
    main()
