"""Collects the results of members that keep their own data, for the owner's table.

A result is the member's own claim. It is shown to the owner, and decides nothing in the run.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from p2pdiloco.learn.member_result import MemberResult
from p2pdiloco.planning.evaluation import OWN_RESULT_S_MAX
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MemberEntry
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_label import label_of
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_registry import MemberRegistry
from p2pdiloco_daemon.status.results import result_rows
from p2pdiloco_daemon.status.stages import MemberStage
from p2pdiloco_daemon.status.whole_run import ResultRow

WAIT_S = 3 * OWN_RESULT_S_MAX
"""The longest wait for results. It covers two models, and an estimate that was too low."""

_AWAITED = [
    stage.words
    for stage in (
        MemberStage.READY,
        MemberStage.TRAINING,
        MemberStage.IDLE,
        MemberStage.FINISHING,
        MemberStage.EVALUATING,
    )
]
"""The stages of a member that is about to report. Its stage may lag behind the run's end."""


class MemberResults:
    """Reads the registry. `final_model` returns a `model_tag`, or None while the run goes on."""

    def __init__(
        self, registry: MemberRegistry, final_model: Callable[[], int | None], accuracy_name: str
    ) -> None:
        self._registry = registry
        self._final_model = final_model
        self._accuracy_name = accuracy_name
        self.is_waiting = False
        """Whether `wait` is under way."""

    def rows(self) -> list[ResultRow]:
        """Returns a row for each member that has taken part, once the run is finished."""
        outcomes = {_label(entry): self._outcome(entry) for entry in self._members()}
        return result_rows(dict(sorted(outcomes.items())), self._accuracy_name)

    async def wait(self, say: Callable[[str], None], is_skipped: bool = False) -> None:
        """Waits for the members that are still evaluating, for at most `WAIT_S`."""
        if self._awaited() and not is_skipped:
            await self._wait(say)
        if self._awaited():
            say(
                f"the evaluation was cut short, without the results of {', '.join(self._awaited())}"
            )

    async def _wait(self, say: Callable[[str], None]) -> None:
        say(
            f"the run has ended; waiting up to {WAIT_S / 60:.0f} min for the results of "
            f"{', '.join(self._awaited())}. `p2pdiloco finish --skip-evaluation` ends the wait"
        )
        self.is_waiting = True
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(WAIT_S):
                    await self._registry.changes.until(self._is_wait_over)
        finally:
            self.is_waiting = False

    def end_wait(self) -> None:
        self.is_waiting = False
        self._registry.changes.notify()

    def _is_wait_over(self) -> bool:
        return not (self.is_waiting and self._awaited())

    def _members(self) -> list[MemberEntry]:
        if self._final_model() is None:
            return []
        entries = self._registry.entries.values()
        return [entry for entry in entries if entry.has_taken_part or entry.result]

    def _awaited(self) -> list[str]:
        pending = (entry for entry in self._members() if not self._result(entry))
        return sorted(_label(entry) for entry in pending if entry.stage in _AWAITED)

    def _result(self, entry: MemberEntry) -> MemberResult | None:
        is_current = entry.result and entry.result.model == self._final_model()
        return entry.result if is_current else None

    def _outcome(self, entry: MemberEntry) -> MemberResult | str:
        result = self._result(entry)
        if result:
            return result
        if entry.stage in _AWAITED:
            return f"no result yet: it is {entry.stage}"
        if entry.has_final_model and entry.result:
            return "no result: its scores are of another model than the final one"
        if entry.has_final_model:
            return "has not shared a result"
        return "no result: it was absent at the end, so the model may have forgotten its data"


def _label(entry: MemberEntry) -> str:
    return label_of(entry.peer, entry.invite_name, entry.name)
