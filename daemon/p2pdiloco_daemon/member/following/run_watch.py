"""Watches over a run of `join --follow`, which must not keep the machine from the next one.

`take_stock` refuses a run whose downloads exceed the traffic limit. `leave_if_given_up` leaves one
that its owner has abandoned. Either run is *set aside*, and the machine waits for another.
"""

import asyncio
import math
import time
from pathlib import Path

from rich.filesize import decimal

from p2pdiloco.spec import RunFile, RunSpec
from p2pdiloco.spec.files import RunFiles, base_files, listed
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_bootstrap.membership.rendezvous import Answer
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.limits.record import SetAside
from p2pdiloco_daemon.member.current_spec import bootstrap_peers
from p2pdiloco_daemon.member.delivery_lease import SERVE_HOURS
from p2pdiloco_daemon.member.following.offers import (
    TrafficError,
    offered_runs,
    set_aside,
    wanted_run,
)
from p2pdiloco_daemon.member.following.rendezvous_client import rendezvous_client
from p2pdiloco_daemon.member.following.waiting import POLL_S
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.member.parts import NodeParts
from p2pdiloco_daemon.member.provision.hub_files import cached_paths
from p2pdiloco_daemon.member.provision.store import FileStore
from p2pdiloco_daemon.storage.followed_runs import FollowedRuns
from p2pdiloco_daemon.storage.layout import NODE_FILE, is_undelivered
from p2pdiloco_daemon.training.memory.estimates import first_files, fragment_states_bytes

ANSWERS_NEEDED = 2
"""A run counts as given up after this many answers in a row, so that its owner can restart it."""

SHARED_FOLDERS = ("base/", "model/", "tokenizer/")
"""The files that runs may have in common. Data is not among them, since it may be the member's."""


async def leave_if_given_up(node: NodeParts, options: JoinOptions, stop: asyncio.Event) -> None:
    """Sets the run aside once the owner has left the address that we know, and serves a run for us.

    That is another run, or this one at a new address. The run is also set aside when a final model
    has been served for `--serve-hours`. The node returns as soon as the owner offers the run again.
    """
    hours = SERVE_HOURS if options.serve_hours is None else options.serve_hours
    delivers = await asyncio.to_thread(is_undelivered, options.directory)
    serve_until = time.time() + 3600 * hours if delivers else math.inf
    owners_peer = bootstrap_peers(node.node_dir)[0]

    def is_owner_away() -> bool:
        return not node.network.is_connected_to(owners_peer)

    why = None
    while why is None:
        await asyncio.sleep(POLL_S)
        if not is_owner_away():
            continue
        async with rendezvous_client(node.node_dir, options) as client:
            num_answers = 0
            while why is None and is_owner_away():
                answer = await client.ask()
                node.traffic.throttle.received_bytes += client.take_traffic()
                has_moved_on = await asyncio.to_thread(_has_moved_on, answer, node)
                num_answers = num_answers + 1 if has_moved_on else 0
                if num_answers >= ANSWERS_NEEDED:
                    why = "the owner now serves another run, or this one at another address"
                elif time.time() >= serve_until:
                    why = "this node stops serving the final model until the owner is back"
                else:
                    await asyncio.sleep(POLL_S)
    if not stop.is_set():
        set_aside(node.control.state, node.node_dir.membership_id, SetAside("", retry_at=0.0))
        await node.control.restart(why)


async def take_stock(spec: RunSpec, store: FileStore, control: Controller) -> None:
    """Links the files that earlier runs have fetched, so that no limit counts them again.

    Raises TrafficError if the node has not trained yet, and its remaining downloads exceed what is
    left of the traffic limit.
    """
    directory = store.root.parent
    followed = await asyncio.to_thread(FollowedRuns.read, directory)
    roots = [RunFiles.in_directory(Path(each)).root for each in reversed(followed.earlier)]
    shared = [file for prefix in SHARED_FOLDERS for file in listed(spec, prefix)]
    await store.scan(shared)
    for file in store.missing(shared):
        await store.adopt(file, (root / file.name for root in roots))
    allowance = control.limits.traffic
    if allowance is None or await asyncio.to_thread((directory / NODE_FILE).exists):
        return
    needed_bytes = await asyncio.to_thread(_download_bytes, spec, store.missing(first_files(spec)))
    left_bytes = max(0, allowance.num_bytes - control.status.traffic_bytes)
    if needed_bytes > left_bytes:
        raise TrafficError(
            f"it needs {decimal(needed_bytes)} of downloads, and {decimal(left_bytes)} are left of "
            f"the limit of {allowance}; `p2pdiloco limit --traffic` raises it"
        )


def _download_bytes(spec: RunSpec, missing: list[RunFile]) -> int:
    """Returns the size of the states, and of the missing files that the hub's cache lacks too."""
    base = base_files(spec)
    cached = [file for file in base.files if base.hub and cached_paths(base.hub, file)]
    return fragment_states_bytes(spec) + sum(f.num_bytes for f in missing if f not in cached)


def _has_moved_on(answer: Answer | None, node: NodeParts) -> bool:
    """Returns whether the owner offers a run that we want, but not ours at the known addresses."""
    own = node.node_dir
    runs = offered_runs(answer, own) if answer else []
    ours = (read_invite(run.invite) for run in runs if run.membership_id == own.membership_id)
    if any(invite.bootstraps == own.bootstraps for invite in ours):
        return False
    return wanted_run(runs, own, node.control.state.set_aside) is not None
