"""A learner and its rollout worker use their device in turns, and share its time evenly."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import groupby

import pytest
from rollout_builders import small_model
from torch import arange

from p2pdiloco_daemon.training.learner.child.heartbeat import call_after_layers
from p2pdiloco_daemon.training.learner.child.shared_device import CREDIT_S_MAX, SharedDevice


class Bench:
    """A device whose clock only the work of its holder advances.

    As on a GPU, the host may run ahead of the device, by up to `queue_s` of work.
    """

    def __init__(self, queue_s: float = 0.0) -> None:
        self.now = 0.0
        self.device = SharedDevice(lambda: self.now, self.synchronize)
        self.num_waits = 0
        self._queue_s = queue_s
        self._done_at = 0.0
        self.log: list[tuple[str, float]] = []
        self._is_over = False

    def work(self, who: str, seconds: float) -> None:
        self._done_at += seconds
        # A worker reads the tokens of each pass, and so waits for it.
        ahead_s = self._queue_s if who == "learner" else 0.0
        self.now = max(self.now, self._done_at - ahead_s)
        self.log.append((who, seconds))
        self.device.offer()

    def synchronize(self) -> None:
        self.now = self._done_at
        self.num_waits += 1

    @contextmanager
    def beside(self, work: Callable[[], None]) -> Iterator[None]:
        """Has a second thread repeat `work`, and yields once that waits for the device."""

        def repeat() -> None:
            with self.device.held():
                while not self._is_over:
                    work()

        with ThreadPoolExecutor(1) as executor:
            other = executor.submit(repeat)
            while self.device._wanted_since is None:
                threading.Event().wait(0.001)
            try:
                yield
            finally:
                self._is_over = True
                with self.device.released():
                    other.result()


@pytest.mark.parametrize("queue_s", [0.0, 0.8])
@pytest.mark.parametrize(("layer_s", "pass_s"), [(0.1, 0.1), (0.5, 0.01), (0.01, 0.5)])
def test_each_gets_half_of_the_time_however_long_its_pieces_of_work_are(
    layer_s: float, pass_s: float, queue_s: float
) -> None:
    bench = Bench(queue_s)
    with bench.beside(lambda: bench.work("worker", pass_s)):
        while bench.now < 30:
            bench.work("learner", layer_s)
    spent_s: Counter[str] = Counter()
    for who, seconds in bench.log:
        spent_s[who] += seconds
    assert spent_s["learner"] == pytest.approx(spent_s["worker"], rel=0.05)


def test_a_learner_that_is_alone_does_not_wait_for_the_device() -> None:
    bench = Bench(queue_s=0.8)
    bench.work("learner", 0.1)
    assert bench.num_waits == 0


def test_a_worker_that_has_waited_for_a_compilation_does_not_hold_up_merges_as_long() -> None:
    bench = Bench()
    with bench.beside(lambda: bench.work("worker", 0.125)):
        bench.work("learner", 300.0)
    assert sum(seconds for who, seconds in bench.log if who == "worker") == CREDIT_S_MAX


def test_the_worker_gets_turns_in_the_forward_and_in_the_backward_pass() -> None:
    bench = Bench()
    model = small_model().requires_grad_()
    call_after_layers(model, bench.device.offer)
    with bench.beside(lambda: bench.work("worker", 0.0)):
        loss = model(input_ids=arange(8)[None]).logits.sum()
        bench.log.append(("between", 0.0))
        loss.backward()
    turns = [len(list(run)) for who, run in groupby(who for who, _ in bench.log) if who == "worker"]
    assert turns == [model.config.num_hidden_layers] * 2
