"""Can five homes train together when nobody has a public address?

    python -m benchmarks.network.homes                    every case but the soak
    python -m benchmarks.network.homes soak --minutes 120

An owner and four members are each behind a NAT of their own, one of them symmetric, on links of 10
Mbit/s up and 50 down. The relay has 100 Mbit/s. Daemons are real and have the default settings.
They train a Llama of 0.12 M parameters, each slowed to 128 tokens/s so that two cores do.

relay        the bootstrap peer is stopped for 10 minutes
vpn          a second, shared network and no relay
moved        the owner's router gets a new address
moved-port   the same without a relay, where the owner and one member can be dialed
slow         1.5 s of round trip between any two hosts, 2 % loss each way, BBR
slow-cubic   the same with Cubic, the usual default, which backs off at each loss as BBR does not
narrow-relay the relay has 0.5 Mbit/s up
soak         see `benchmarks.network.homes_soak`; the owner's link is not shaped
"""

import argparse
import json
import time
from collections.abc import Callable
from itertools import combinations
from pathlib import Path
from typing import Any

from benchmarks.harness.daemons import wait_until
from benchmarks.harness.network.homes_swarm import MEMBERS, Homes, Layout, running_homes
from benchmarks.harness.network.lab import UNSHAPED, Rate, interface_bytes
from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from benchmarks.harness.swarm import all_reached, settle_on_one_lineage
from benchmarks.links.household import percentiles, pinging
from benchmarks.network.homes_soak import soak

Figures = dict[str, Any]

FIRST_WEIGHTS_S = 900.0
"""On slow links, the owner's one connection to the relay carries four copies of the weights."""

SETTLED_S = 60.0
"""Before a move, peers have this long to find out who can be dialed."""

NARROW_MBIT = 0.5
"""Unhindered, a period of 3 s sends three contributions of 21 kB and four copies of a merge of
34 kB through the relay. With the heartbeats that is about 0.7 Mbit/s."""


def without_bootstrap_peer(homes: Homes, minutes: float) -> Figures:
    found = _meet(homes)
    homes.swarm.first.leave()
    return found | _merged_within(homes, minutes)


def on_a_vpn(homes: Homes, minutes: float) -> Figures:
    found, hosts = _meet(homes), [homes.lab.hosts[name] for name in ("owner", *MEMBERS)]
    pairs = list(combinations(zip(hosts, homes.vpn_addresses, strict=True), 2))
    num_direct = sum(address in host.remote_addresses() for (host, _), (_, address) in pairs)
    homes.swarm.first.leave()
    return (
        found | {"direct_pairs": f"{num_direct} of {len(pairs)}"} | _merged_within(homes, minutes)
    )


def after_a_move(homes: Homes, _minutes: float) -> Figures:
    """Back: the bootstrap peer hears every member, and holds merges of tokens trained since."""
    found = _meet(homes)
    time.sleep(SETTLED_S)
    homes.lab.move(homes.lab.hosts["owner"])
    moved_at = time.time()
    homes.wait_for_merges_of_all()
    head, known_at = homes.swarm.head(), time.time()

    def is_back() -> bool:
        view = homes.owners_view()
        heard = sum((member.last_seen or 0) > known_at for member in view.members)
        return heard == len(MEMBERS) and all_reached(view.versions, head)

    wait_until("the bootstrap peer to be back", is_back)
    homes.swarm.wait_until_together()
    return found | {"back_after_s": round(time.time() - moved_at)}


def on_slow_links(homes: Homes, minutes: float) -> Figures:
    started = time.monotonic()
    for node in homes.nodes:
        wait_until(f"{node.name} to train", node.trains, FIRST_WEIGHTS_S)
    return _meet(homes, started) | _merged_within(homes, minutes)


def through_a_narrow_relay(homes: Homes, minutes: float) -> Figures:
    """The relay's host pings a web site, as its household would. The figures include settling."""
    relay, site = homes.lab.hosts["relay"], homes.lab.public("site")
    relay.send_single_packets()
    found = _meet(homes)
    time.sleep(SETTLED_S)
    plans = [node.get()["plan"] for node in homes.nodes]
    with relay.open_counters() as counters, pinging([relay], site) as trips_ms:
        started, before = time.monotonic(), interface_bytes(counters)[0]
        found |= _merged_within(homes, minutes)
        sent_per_s = (interface_bytes(counters)[0] - before) / (time.monotonic() - started)
    return found | {
        "period_s_by_member": [round(plan["period_s"], 1) for plan in plans],
        "density_by_member": [round(plan["density"], 3) for plan in plans],
        "share_of_the_relays_uplink": round(8e-6 * sent_per_s / NARROW_MBIT, 2),
        "ping_beside_the_relay_ms": percentiles(trips_ms),
    }


CASES: dict[str, tuple[Layout, Callable[[Homes, float], Figures], float]] = {
    "relay": (Layout(), without_bootstrap_peer, 10),
    "vpn": (Layout(has_relay=False, has_vpn=True), on_a_vpn, 1),
    "moved": (Layout(), after_a_move, 0),
    "moved-port": (Layout(has_relay=False, dialable=("owner", MEMBERS[0])), after_a_move, 0),
    "slow": (Layout(round_trip_s=1.5, loss=0.02, congestion_control="bbr"), on_slow_links, 5),
    "slow-cubic": (
        Layout(round_trip_s=1.5, loss=0.02, congestion_control="cubic"),
        on_slow_links,
        5,
    ),
    "narrow-relay": (Layout(relays_link=Rate(up=NARROW_MBIT, down=50)), through_a_narrow_relay, 3),
    "soak": (Layout(owners_link=UNSHAPED), soak, 120),
}
"""The layout, the scenario and its minutes."""


def _meet(homes: Homes, started: float | None = None) -> Figures:
    """The time includes the members' start, of which importing torch is most."""
    started = started or time.monotonic()
    homes.swarm.wait_until_together()
    homes.wait_for_merges_of_all()
    return {"all_merge_after_s": round(time.monotonic() - started)}


def _merged_within(homes: Homes, minutes: float) -> Figures:
    """Counts the tokens of the next minutes that are in the one lineage left at the end."""
    before = [node.get()["tokens"] for node in homes.nodes]
    time.sleep(60 * minutes)
    settle_on_one_lineage(homes.nodes)
    after = [node.get()["tokens"] for node in homes.nodes]
    shares = [
        (end["merged"] - start["merged"] - start["pending"])
        / (end["processed"] - start["processed"])
        for start, end in zip(before, after, strict=True)
    ]
    return {"minutes": minutes, "merged_share_by_member": [round(share, 3) for share in shares]}


def report(stored: dict[str, Figures]) -> str:
    rows = [
        (case, name.replace("_", " "), json.dumps(value).replace('"', ""))
        for case in CASES
        for name, value in stored.get(case, {}).items()
    ]
    heading = "# Five homes\n\nMade by `python -m benchmarks.network.homes`, which has the method."
    return f"{heading}\n\n{table(('case', 'figure', 'value'), rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.network.homes",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--minutes", type=float, help="instead of each case's own")
    parser.add_argument("--keep", type=Path, help="a folder in which directories and logs stay")
    parser.add_argument("--output", type=Path, default=RESULTS / "homes")
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - CASES.keys():
        parser.error(f"there is no case {min(unknown)}; choose from {', '.join(CASES)}")
    for case in arguments.cases or [name for name in CASES if name != "soak"]:
        layout, scenario, minutes = CASES[case]
        if keep := arguments.keep and arguments.keep / case:
            keep.mkdir(parents=True)
        with running_homes(layout, keep) as homes:
            found = scenario(homes, arguments.minutes or minutes) | machine()
            settings = {"layout": layout, "spec": homes.swarm.first.spec}
        stored = read_json(arguments.output) | {case: found}
        write(arguments.output, stored, report(stored), settings, case)


if __name__ == "__main__":
    main()
