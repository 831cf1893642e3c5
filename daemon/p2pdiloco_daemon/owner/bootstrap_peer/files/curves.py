"""Writes the run's curves as TensorBoard event files, with the merged tokens as the step.

They hold only numbers, since people upload them to other services.
"""

import math
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from statistics import fmean

from tensorboardX.event_file_writer import EventsWriter
from tensorboardX.proto.event_pb2 import Event
from tensorboardX.proto.summary_pb2 import Summary

from p2pdiloco.node import Node
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.storage.ownership import OWNERS_FOLDER


def curves_path(directory: Path) -> Path:
    return directory.absolute() / OWNERS_FOLDER / "tensorboard"


class CurveWriter:
    """Writes TensorBoard events, and blocks until each is written.

    We avoid `SummaryWriter`, because its background thread would lose disk errors.
    """

    def __init__(self, directory: Path) -> None:
        self._folder = curves_path(directory)
        self._writer: EventsWriter | None = None

    def add(self, tokens: int, scalars: Mapping[str, float]) -> None:
        """Writes scalars at a token count. Raises StoreError if the disk fails."""
        values = [Summary.Value(tag=tag, simple_value=value) for tag, value in scalars.items()]
        event = Event(wall_time=time.time(), step=tokens, summary=Summary(value=values))
        with disk_access(self._folder):
            if self._writer is None:
                self._folder.mkdir(parents=True, exist_ok=True)
                self._writer = EventsWriter(str(self._folder / "events"), f".{time.time_ns()}")
            self._writer.write_event(event)
            self._writer.flush()

    def close(self) -> None:
        if self._writer:
            with suppress(OSError):  # `add` has reported it
                self._writer.close()


def scalars_of(node: Node) -> dict[str, float]:
    """Returns the swarm's figures as the observer sees them, by TensorBoard tag."""
    fragments = node.read.fragments()
    scalars: dict[str, float] = {
        "swarm/members": node.read.count_training(),
        "swarm/named": len(node.read.defences().flagged),
        "swarm/tokens_per_s": node.read.speed().tokens_per_s,
        "merges/total": sum(max(0, fragment.version) for fragment in fragments),
    }
    heads = [fragment.head for fragment in fragments if fragment.head]
    if heads:
        scalars["merges/contributors"] = fmean(head.num_members for head in heads)
        if node.config.is_robust:
            scalars["merges/norm"] = math.hypot(*(head.norm for head in heads))
    return scalars
