"""A member waits for the result while the owner works on it, and for nothing else."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace as Stub

import pytest
from full_disk import FullDisk
from saved_runs import SavedRun

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.optim.fragment_state import payload_digest
from p2pdiloco_daemon.member import result_fetch
from p2pdiloco_daemon.status.whole_run import ResultSummary
from p2pdiloco_daemon.system.waiting import in_background
from p2pdiloco_daemon.training.run_result import Result, ResultAnswer, SignedResult, read_weights

WEIGHTS = bytes(8)


class Ending:
    """A finished member, whose owner is evaluating until a test says otherwise."""

    def __init__(self, directory: Path) -> None:
        self.run = SavedRun.named("chats")
        self.answer = ResultAnswer(is_coming=True)
        self.is_owner_alive = True
        self.num_downloads = 0
        self.finished = asyncio.Event()
        self.finished.set()
        (directory / "fragments").mkdir()
        read = Stub(is_alive=lambda _: self.is_owner_alive, heads=lambda: [Stub(digest="final")])
        replica = Stub(fragments=[Stub(index=0, size=2)])
        shell = Stub(
            finished=self.finished,
            node=Stub(config=Stub(bootstrap_peer="owner"), read=read),
            storage=Stub(store=Stub(directory=directory), replica=replica),
            exchange=Stub(get=self._get, fetch=self._fetch),
        )
        self.fetch = result_fetch.ResultFetch(self.run.signed, shell)

    def publish(self, end: str = "final") -> None:
        result = Result(
            run_id=self.run.signed.run_id,
            end=(end,),
            weights=(payload_digest(WEIGHTS),),
            num_merges=1,
            tokens=1,
            summary=ResultSummary(),
        )
        self.answer = ResultAnswer(result=SignedResult.of(result, self.run.owner))

    def wait_s(self, after_a_minute: Callable[[], object], then_s: float = 0.0) -> float:
        """Returns how long the member waits. It stays for `then_s` afterwards."""

        async def main() -> float:
            loop = asyncio.get_running_loop()
            began_at = loop.time()
            loop.call_later(60, after_a_minute)
            async with in_background(self.fetch.run(), "fetch"):
                await self.fetch.wait()
                waited_s = loop.time() - began_at
                await asyncio.sleep(then_s)
            return waited_s

        return run_virtual(main())

    async def _get(self, *_: object) -> bytes:
        return self.answer.model_dump_json().encode()

    async def _fetch(self, *_: object) -> Stub:
        self.num_downloads += 1
        return Stub(data=WEIGHTS)


def test_the_wait_ends_with_the_result_and_its_weights(tmp_path: Path) -> None:
    ending = Ending(tmp_path)
    assert 60 <= ending.wait_s(ending.publish) < 70
    assert read_weights(tmp_path, ending.fetch.result.weights)[0].tobytes() == WEIGHTS


@pytest.mark.parametrize("what", ["leaves", "pauses", "extends the run", "has another model"])
def test_the_wait_ends_if_no_result_will_come(tmp_path: Path, what: str) -> None:
    ending = Ending(tmp_path)
    change = {
        "leaves": lambda: setattr(ending, "is_owner_alive", False),
        "pauses": lambda: setattr(ending, "answer", ResultAnswer()),
        "extends the run": ending.finished.clear,
        "has another model": lambda: ending.publish("other"),
    }[what]
    assert 60 <= ending.wait_s(change) < 70
    assert ending.fetch.result is None and ending.fetch.remaining() is None


def test_an_owner_who_never_concludes_is_given_up(tmp_path: Path) -> None:
    assert Ending(tmp_path).wait_s(lambda: None) == pytest.approx(result_fetch.WAIT_S, abs=5)


def test_a_full_disk_is_told_and_costs_few_downloads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    ending = Ending(tmp_path)
    FullDisk(monkeypatch).is_full = True
    assert ending.wait_s(ending.publish, then_s=600) < 70
    assert ending.fetch.result is None and ending.num_downloads <= result_fetch.FAILURES_MAX + 2
    assert "the run's result cannot be fetched" in caplog.text
