"""Reports progress during an evaluation, so that the watchdog does not take it for a hang."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from torch.nn.modules.module import register_module_forward_hook

from p2pdiloco_daemon.system.processes.watchdog import HEARTBEAT_S


@contextmanager
def heartbeats(beat: Callable[[], None]) -> Iterator[None]:
    """Calls `beat` every few seconds during the block, as long as forward passes make progress."""
    due_at = time.monotonic() + HEARTBEAT_S

    def after_layer(*_: object) -> None:
        nonlocal due_at
        if time.monotonic() >= due_at:
            beat()
            due_at = time.monotonic() + HEARTBEAT_S

    with register_module_forward_hook(after_layer):
        yield
