"""A step and a merge wait for the device only a few times, however many tensors they have."""

from collections.abc import Callable, Iterator

import pytest

from benchmarks.harness.stand_in_device import DEVICE, Events, Ledger, imitating
from p2pdiloco.models.hardware.devices import AMPERE
from p2pdiloco_daemon.workflows.doctor.comparisons import (
    NUM_STEPS,
    rewarded_episodes,
    take_steps,
    weights_of,
)
from p2pdiloco_daemon.workflows.doctor.sample_runs import SampleRun

Sample = Callable[[str], SampleRun]


@pytest.fixture(autouse=True)
def card(ledger: Ledger) -> Iterator[None]:
    with imitating(AMPERE):
        yield


def require_at_most(events: Events, reads: int, uploads: int) -> None:
    of_reads = events.sites("sync"), events.sites("to_host")
    assert 0 < events.total("sync") + events.total("to_host") <= reads, of_reads
    assert 0 < events.total("to_device") <= uploads, events.sites("to_device")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "reads", "uploads"),
    [("text", 3, 1), ("chat", 3, 1), ("experts", 15, 1), ("vit", 2, 4), ("rl", 15, 12)],
)
def test_a_step_seldom_waits(
    part: str, reads: int, uploads: int, sample: Sample, ledger: Ledger
) -> None:
    """The 2 layers of experts make 12 reads in transformers' generic products."""
    trainer = sample(part).trainer(DEVICE)
    episodes = rewarded_episodes(sample(part)) if part == "rl" else []
    if not episodes:
        trainer.steer(1.0, 2)  # with enough chats to pack
        trainer.step()  # probes the model
    with ledger.recording() as events:
        take_steps(trainer, episodes)
    require_at_most(events, NUM_STEPS * reads, NUM_STEPS * uploads)


@pytest.mark.parametrize("part", ["text", "chat", "resnet"])
def test_a_fragment_moves_in_one_copy_each_way(part: str, sample: Sample, ledger: Ledger) -> None:
    trainer = sample(part).trainer(DEVICE)
    with ledger.recording() as events:
        for p, values in enumerate(weights_of(trainer)):
            trainer.rebase_fragment(p, values, 0.5, steps=0, tokens=0)
    require_at_most(events, len(trainer.fragments), len(trainer.fragments))
