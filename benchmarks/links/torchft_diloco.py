"""An opponent: Streaming DiLoCo (arXiv 2501.18512) as `torchft` implements it, on Gloo.

It sends float32, since its 8-bit all-reduce needs a GPU. The first quorum is formed before the
clock starts, and heartbeats are ten times rarer than by default. Both favour the opponent.
"""

import os
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch._C._distributed_c10d import TCPStore

from benchmarks.harness.network.lab import Host
from benchmarks.links.peers import Finish, forked, paced_step, run_peers
from benchmarks.links.probe import Probe, publish, wait_for
from benchmarks.links.training import Workload, weights_of
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.optim.merge import Vector

LIGHTHOUSE_PORT = 29510
HEARTBEAT = timedelta(seconds=1)
TIMEOUT = timedelta(seconds=120)


@dataclass(frozen=True, slots=True)
class Streaming:
    inner_steps: int
    """H, between two syncs of one fragment."""
    num_fragments: int
    delay_steps: int
    """Less than H / `num_fragments`."""
    alpha: float
    """The share of the local weights that a sync keeps."""
    outer_rate: float
    outer_momentum: float


def train_on_torchft(
    workload: Workload,
    first: Host,
    hosts: Sequence[Host],
    settings: Streaming,
    step_s: float,
    num_steps: int,
    directory: Path,
) -> Finish:
    """Trains with a replica on each host, and the lighthouse on `first`."""
    from torchft.coordination import LighthouseServer  # late: the other arms run without it

    def serve() -> None:
        timeout_ms = round(1000 * TIMEOUT.total_seconds())
        bind = f"{first.address}:{LIGHTHOUSE_PORT}"
        _server = LighthouseServer(bind, len(hosts), heartbeat_timeout_ms=timeout_ms)
        publish(directory / "address", f"http://{bind}")
        signal.pause()

    with forked(first, directory, serve):
        train = partial(_train, workload, hosts, settings, num_steps)
        return run_peers(hosts, step_s, directory, train)


class _Inner(torch.optim.Optimizer):
    """torchft syncs in a hook after `step`, so after the sleep that stands for the work."""

    def __init__(self, model: torch.nn.Module, step: Callable[[], None]) -> None:
        super().__init__(model.parameters(), {})
        self._step = step

    def step(self) -> None:  # type: ignore[override]
        self._step()


@contextmanager
def _train(
    workload: Workload,
    hosts: Sequence[Host],
    settings: Streaming,
    num_steps: int,
    rank: int,
    probe: Probe,
) -> Iterator[Vector]:
    from torchft import Manager, ProcessGroupGloo
    from torchft.local_sgd import DiLoCo

    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    address, learner = hosts[rank].address, workload.learner(probe.name)
    store = TCPStore(address, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(TIMEOUT),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=len(hosts),
        use_async_quorum=False,
        timeout=TIMEOUT,
        quorum_timeout=TIMEOUT,
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=wait_for(probe.directory / "address"),
        replica_id=probe.name,
        hostname=address,
        heartbeat_interval=HEARTBEAT,
        init_sync=False,
        max_retries=0,
    )
    fragments = _fragments(learner.model, settings.num_fragments)
    inner = _Inner(learner.model, partial(paced_step, learner, probe, num_steps))
    outer = [
        torch.optim.SGD(f.parameters(), settings.outer_rate, settings.outer_momentum, nesterov=True)
        for f in fragments
    ]
    initial = np.concatenate(weights_of(learner))
    with DiLoCo(
        manager,
        fragments,
        inner,
        outer,
        sync_every=settings.inner_steps,
        use_bucketization=True,
        fragment_sync_delay=settings.delay_steps,
        fragment_update_alpha=settings.alpha,
    ):
        manager.start_quorum()
        probe.wait_for_start()
        for _ in range(num_steps):
            inner.step()
    yield np.concatenate(weights_of(learner)) - initial


def _fragments(model: torch.nn.Module, num_fragments: int) -> list[torch.nn.Module]:
    """Of nearly equal size, since each has the same time to travel."""
    parameters = dict(model.named_parameters())
    shapes = {name: tuple(each.shape) for name, each in parameters.items()}
    return [
        torch.nn.ParameterList(parameters[slot.name] for slot in fragment.slots)
        for fragment in plan_fragments(shapes, num_fragments, embeddings=())
    ]
