"""Keeps a running average of recent models, which is less noisy than the newest one.

Only evaluations and exports use the average. Training never reads it, and peers never exchange it.

A run without an end exports the average, so every node stores it. Its readers add the newest state
themselves, so the files may lag behind, and need no last write when the run ends. A sample is
written together with the lineage, so it may wait in memory until the `write_budget` allows that.

In a run with an end the learning rate decays, and the final model needs no averaging. The models
before it do, since the best of them may be exported. The peer that evaluates them holds its average
in memory, and begins it again after a restart.
"""

import asyncio
import logging
from collections.abc import Sequence
from functools import partial

from p2pdiloco.node import Node
from p2pdiloco.optim.averaging import GROWTH, Position
from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco_daemon.storage.average_files import (
    Averaged,
    AverageFiles,
    Label,
    digest_of,
    with_newest,
)
from p2pdiloco_daemon.storage.node_storage import NodeStorage

POLL_S = 1.0
DUTY_CYCLE = 0.02
"""The share of the time that samples may take, so a large model is sampled less often."""
DECAY_MIN = GROWTH**4
"""The stored average is dropped if the run gets an end beyond this multiple of the tokens merged so
far. Such an end leaves time for the learning rate to decay."""

logger = logging.getLogger(__name__)


class RunningAverage:
    """The average of recent merged models, in a run that `is_averaged`."""

    def __init__(self, node: Node, storage: NodeStorage) -> None:
        self.is_evaluated = False
        """Whether this peer evaluates the run's models, and so averages until the run's end."""
        self._node = node
        self._storage = storage
        self._files = AverageFiles(storage.store.directory, storage.store.scratch)
        self._labels: dict[int, Label] = {}
        self._stored: set[int] = set()
        """The fragments whose average is on disk, or waits to be written."""
        self._in_memory: dict[int, Averaged] = {}
        """By fragment, the averages that are not to be stored."""
        self._tokens_before_end = 0
        """The merged tokens when the run was last seen without an end."""
        self._unwritten: dict[int, Averaged] = {}
        """By fragment, the samples that wait for the write budget. Only the disk thread uses it."""

    @property
    def is_in_use(self) -> bool:
        """Whether the average stands for the run's model, as it does unless that has decayed."""
        return not (self._decays and self._node.is_finished)

    @property
    def _decays(self) -> bool:
        """Whether the run has an end that leaves time for the learning rate to decay."""
        end = self._node.read.progress().end_tokens
        return bool(end and end > DECAY_MIN * self._tokens_before_end)

    async def run(self) -> None:
        """Samples each fragment whenever a sample is due, until it is cancelled."""
        fragments = [fragment.index for fragment in self._storage.replica.fragments]
        for p in fragments:
            label = await self._storage.disk.run(self._files.label, p)
            if label:
                self._labels[p] = label
                self._note_stored(p, label)
        while True:
            await self._pause(POLL_S)
            for p in fragments:
                took_s = await self._sample_if_due(p)
                await self._pause(took_s / DUTY_CYCLE)

    async def _pause(self, seconds: float) -> None:
        """Waits, and keeps checking whether the run has got an end.

        A short decay could otherwise be over before this pause is.
        """
        while seconds > 0:
            await asyncio.sleep(min(seconds, POLL_S))
            seconds -= POLL_S
            self._drop_if_decaying()

    def can_add(self, states: Sequence[FragmentState]) -> bool:
        """Returns whether the core has the records of all these states, as `up_to` requires."""
        return all(map(self._position, states))

    async def up_to(self, states: Sequence[FragmentState]) -> list[Averaged] | None:
        """Returns each fragment's average with the given state added.

        Returns None if there is no average, or if the core does not know one of the states yet.
        """
        self._drop_if_decaying()
        positions = [self._position(state) for state in states]
        placed = [(state, at) for state, at in zip(states, positions, strict=True) if at]
        if not (self._labels and self.is_in_use) or len(placed) < len(states):
            return None
        return [await self._average_with(state, position) for state, position in placed]

    def _drop_if_decaying(self) -> None:
        """Drops the stored average if the run now has an end that leaves time for a decay."""
        progress = self._node.read.progress()
        if not progress.end_tokens:
            self._tokens_before_end = progress.tokens_merged
        elif self._stored and self._decays:
            logger.info("the run has an end now, so the stored average of its models is dropped")
            self._storage.disk.save("average", self._remove, sorted(self._stored))
            self._stored.clear()
            self._labels.clear()

    def _note_stored(self, fragment: int, label: Label) -> None:
        self._stored.add(fragment)
        self._in_memory.pop(fragment, None)
        self._tokens_before_end = max(self._tokens_before_end, label.tokens)

    def _remove(self, fragments: Sequence[int]) -> None:
        for p in fragments:
            self._unwritten.pop(p, None)
            self._files.remove(p)

    async def _sample_if_due(self, fragment: int) -> float:
        """Takes a sample if one is due, and returns the seconds that it took."""
        storage = self._storage
        now = asyncio.get_running_loop().time
        state = storage.replica.state(fragment)
        before = self._labels.get(fragment)
        is_endless = not self._node.read.progress().end_tokens
        is_wanted = is_endless or (self.is_evaluated and self._decays)
        if not is_wanted or storage.disk.is_busy:
            return 0.0
        if not (state and state.version):
            return 0.0
        position = self._position(state)
        if position is None or (before and not before.average.is_due(position)):
            return 0.0
        started = now()
        tokens = self._node.read.progress().tokens_merged
        averaged = await self._average_with(state, position)
        label = Label(averaged.average, tokens)
        if is_endless:
            await self._store(fragment, label, averaged)
        else:
            self._labels[fragment] = label
            self._in_memory[fragment] = averaged
        return now() - started

    async def _store(self, fragment: int, label: Label, averaged: Averaged) -> None:
        storage = self._storage
        digest = await storage.compute(digest_of, averaged.values)
        self._labels[fragment] = label
        self._note_stored(fragment, label)
        writing = storage.disk.save("average", self._keep, fragment, label, averaged, digest)
        if writing:
            await asyncio.wrap_future(writing)

    def _keep(self, fragment: int, label: Label, averaged: Averaged, digest: str) -> None:
        """Hands a sample to the lineage log, which writes it now or with the next snapshot."""
        self._unwritten[fragment] = averaged
        write = partial(self._write, fragment, label, digest)
        self._storage.log.keep_average(fragment, averaged.values.nbytes, write)

    def _write(self, fragment: int, label: Label, digest: str) -> None:
        averaged = self._unwritten.pop(fragment, None)
        if averaged:  # Otherwise the average was dropped while this write waited.
            self._files.write(fragment, label, averaged.values, digest)

    def _read(self, fragment: int) -> Averaged | None:
        return self._unwritten.get(fragment) or self._files.read(fragment)

    async def _average_with(self, state: FragmentState, position: Position) -> Averaged:
        """Returns the fragment's average with `state` added. Nothing is written."""
        storage = self._storage
        before = self._in_memory.get(state.fragment)
        before = before or await storage.disk.run(self._read, state.fragment)
        scratch = storage.store.scratch
        return await storage.compute(with_newest, before, position, state.anchor, scratch)

    def _position(self, state: FragmentState) -> Position | None:
        """Returns the state's place in its lineage, or None if the core does not have it yet."""
        if self._node.config.gossip or not state.version:
            return Position(state.version, state.digest)
        chain = self._node.read.fragment(state.fragment).chain
        if chain and chain.head and chain.head.state_digest == state.digest:
            return Position(state.version, state.digest, tuple(chain.records))
        return None
