"""The rollout worker of `timed_node`, which notes its passes and checks. A plain one drafts
nothing."""

import os
import runpy
import time
from collections.abc import Sequence

from torch import Tensor

from benchmarks.rl import journal
from p2pdiloco.rollout import suffix
from p2pdiloco.rollout.engine import Engine, _Work
from p2pdiloco_daemon.rl.worker.turns import Turns

_run, _check_next = Engine.run, Turns.check_next


def timed_run(self: Engine, works: Sequence[_Work]) -> Tensor:
    began_s = time.process_time()
    logits = _run(self, works)
    journal.note(
        "pass",
        self.version,
        cpu_s=time.process_time() - began_s,
        rows=len(works),
        tokens=sum(len(work.segment.tokens) for work in works),
        drafted=sum(len(work.draft) for work in works),
        logits=len(logits),
    )
    return logits


def timed_check(self: Turns) -> None:
    began_s, command = time.process_time(), self._checks[0]
    _check_next(self)
    cpu_s = time.process_time() - began_s
    journal.note("check", command.step, cpu_s=cpu_s, replayed=command.replayed)


if __name__ == "__main__":
    Engine.run = timed_run  # type: ignore[method-assign]
    Turns.check_next = timed_check  # type: ignore[method-assign]
    if os.environ[journal.ARM] == "plain":
        vars(suffix)["SuffixDrafter"] = lambda: None
    runpy.run_module("p2pdiloco_daemon.rl.worker.process", run_name="__main__")
