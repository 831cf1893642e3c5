"""Makes daemons log their contributions, merges and states. It changes nothing that they decide."""

from collections.abc import Iterator
from contextlib import contextmanager
from threading import Thread
from typing import Any
from unittest.mock import patch

import numpy as np

from benchmarks.links.probe import Probe
from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco.optim.replica import Replica
from p2pdiloco.protocol.ids import RoundId
from p2pdiloco.protocol.lineage import Record
from p2pdiloco_daemon.learner.learner import Learner
from p2pdiloco_daemon.node import assembly
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.rounds import Prepared


@contextmanager
def recording() -> Iterator[None]:
    """Applies to the daemons of a forkserver that is started inside the block."""
    put = Replica.put

    def logged_put(self: Replica, state: FragmentState) -> None:
        put(self, state)
        probe = Probe.inherited()
        probe.log("state", fragment=state.fragment, version=state.version, digest=state.digest)
        if probe.saves_weights:
            Thread(target=np.save, args=(probe.weights_path(state.digest), state.anchor)).start()

    with (
        patch.object(Learner, "module", "benchmarks.links.learner"),
        patch.object(Replica, "put", logged_put),
        patch.object(assembly, "NodeStorage", _LoggedStorage),
    ):
        yield


class _LoggedStorage(NodeStorage):
    async def prepare(self, round_id: RoundId, *args: Any, **kwargs: Any) -> int:
        num_bytes = await super().prepare(round_id, *args, **kwargs)
        self._log_payload("contribution", round_id, num_bytes)
        return num_bytes

    async def aggregate(self, round_id: RoundId, *args: Any, **kwargs: Any) -> Prepared:
        prepared = await super().aggregate(round_id, *args, **kwargs)
        self._log_payload("aggregate", round_id, len(prepared.payload))
        return prepared

    def commit(self, record: Record) -> None:
        super().commit(record)
        steps = [contributor.steps for contributor in record.contributors]
        self._log_payload("merge", record, record.payload_bytes, steps=steps, reason=record.reason)

    def _log_payload(self, kind: str, of: RoundId | Record, num_bytes: int, **more: object) -> None:
        size = self.replica.fragments[of.fragment].size
        Probe.inherited().log(
            kind, fragment=of.fragment, version=of.version, bytes=num_bytes, values=size, **more
        )
