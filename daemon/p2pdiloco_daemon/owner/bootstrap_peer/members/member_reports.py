"""Receives the members' reports of their stages and results, and tells the owner of them.

A report is the member's own claim. All that it decides in the run is how long a newcomer with its
own data is waited for, within a bound.

`MemberStages` receives the reports. In a run on the members' own data, each member also reports its
scores of the final model, and `MemberResults` waits for those and lists them.
"""

import asyncio
import logging
import time
from collections import OrderedDict
from collections.abc import Callable, Container
from contextlib import suppress

from aiohttp import web
from pydantic import ValidationError

from p2pdiloco.learn.member_result import MemberResult
from p2pdiloco.planning.evaluation import OWN_RESULT_S_MAX
from p2pdiloco.protocol.membership import MEMBERS_MAX
from p2pdiloco_bootstrap.http.peer_api import MESSAGE_TIMEOUT_S
from p2pdiloco_bootstrap.libp2p.transport.serving import sender
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MemberEntry
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_label import label_of
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_registry import MemberRegistry
from p2pdiloco_daemon.status.results import result_rows
from p2pdiloco_daemon.status.stages import (
    REPEAT_S,
    REPORT_BYTES_MAX,
    STAGE_PATH,
    MemberStage,
    StageReport,
)
from p2pdiloco_daemon.status.whole_run import ResultRow

SILENT = "silent"
"""The stage that is shown for a member whose reports have ended without a last one."""
STALE_S = 2.5 * REPEAT_S
"""A report is out of date after this long, which allows for one that is lost."""
QUIET_S = 600.0
"""A warning is logged again only after it has not applied for this long."""
WARNINGS_MAX = 64
"""The most new warnings within `QUIET_S`, so that members cannot flood the owner's terminal."""

_LAST_STAGES = [stage.words for stage in MemberStage if stage.is_last]

WAIT_S = 3 * OWN_RESULT_S_MAX
"""The longest wait for results. It covers two models, and an estimate that was too low."""

_AWAITED = [stage.words for stage in MemberStage if not stage.is_last]
"""The stages after which a member reports again. Its newest report can be seconds old, so even one
that is still loading the model may have trained since."""

logger = logging.getLogger(__name__)


class MemberStages:
    """Keeps each member's newest report, and copies it into the registry."""

    def __init__(
        self, registry: MemberRegistry, now: Callable[[], float] = time.time, unit: str = "token"
    ) -> None:
        self._registry = registry
        self._unit = unit
        self._now = now
        self._reports: OrderedDict[str, tuple[float, StageReport]] = OrderedDict()
        self._warnings: dict[str, float] = {}
        """When each recent warning last applied."""

    def add_route(self, app: web.Application) -> None:
        app.router.add_post(STAGE_PATH, self._receive)

    def take(self, peer: str, report: StageReport) -> None:
        """Keeps the report for the next `refresh`. Its result counts at once."""
        if report.result and peer in self._registry.entries:
            self._registry.update(peer, result=report.result)
        self._reports[peer] = self._now(), report
        self._reports.move_to_end(peer)
        if len(self._reports) > MEMBERS_MAX:
            self._reports.popitem(last=False)

    def refresh(self, connected: Container[str]) -> None:
        """Updates the members' entries, and warns of new obstacles and refused newcomers."""
        registry = self._registry
        now = self._now()
        self._warnings = {text: at for text, at in self._warnings.items() if now < at + QUIET_S}
        for peer in sorted({*registry.entries, *self._reports}):
            entry = registry.entries.get(peer) or MemberEntry(peer=peer)
            if peer in self._reports:
                self._show_report(entry, peer in connected)
            else:
                self._show_without_report(entry, peer in connected)
        for refusal in registry.run.refused_newcomers:
            self._warn(refusal)

    def _show_report(self, entry: MemberEntry, is_connected: bool) -> None:
        received_at, report = self._reports[entry.peer]
        is_current = (is_connected or entry.is_alive) and self._now() < received_at + STALE_S
        if entry.is_alive and not is_current:  # Its heartbeats show that it is not silent.
            self._show_without_report(entry, is_connected)
            return
        stage = report.stage.words if is_current or report.stage.is_last else SILENT
        obstacle = report.obstacle
        self._registry.update(
            entry.peer,
            last_seen=max(received_at, entry.last_seen or 0.0),
            is_joining=is_current and report.stage.precedes_training and not entry.is_alive,
            stage=stage,
            download=report.download.words if report.download and is_current else None,
            work=report.work.words if report.work and is_current else None,
            obstacle=obstacle.words if obstacle else None,
            advice=obstacle.advice if obstacle else None,
            result=report.result or entry.result,
        )
        label = label_of(entry.peer, entry.invite_name, entry.name)
        if obstacle and stage != SILENT:
            self._warn(f"member {label} is {stage}: {obstacle.words}. {obstacle.advice}")
        if report.lead:
            self._warn(
                f"member {label} has kept a model that is {report.lead.words(self._unit)} ahead of "
                "the one from which this run went on. To go on from that model instead, get the "
                "folder that the member's `join` has named, and start this command again with "
                "--continue-from FOLDER"
            )

    def _show_without_report(self, entry: MemberEntry, is_connected: bool) -> None:
        """Handles a relay, or a member whose reports do not reach this peer."""
        registry = self._registry
        is_relay = entry.peer in registry.run.relays
        if entry.is_alive or is_relay:
            registry.update(
                entry.peer,
                is_joining=False,
                stage=None,
                download=None,
                work=None,
                obstacle=None,
                advice=None,
            )
        elif is_connected and entry.invite and entry.last_seen is None:
            registry.update(entry.peer, is_joining=True, stage="connected")
        elif entry.stage and entry.stage not in _LAST_STAGES:
            registry.update(entry.peer, is_joining=False, stage=SILENT, download=None, work=None)

    def _warn(self, text: str) -> None:
        if text not in self._warnings:
            if len(self._warnings) >= WARNINGS_MAX:
                return
            logger.warning("%s", text)
        self._warnings[text] = self._now()

    async def _receive(self, request: web.Request) -> web.Response:
        try:
            async with asyncio.timeout(MESSAGE_TIMEOUT_S):
                body = await request.clone(client_max_size=REPORT_BYTES_MAX).read()
            report = StageReport.model_validate_json(body)
        except TimeoutError, ConnectionError:
            raise web.HTTPRequestTimeout from None
        except ValidationError:
            raise web.HTTPBadRequest(text="expected the report of a stage") from None
        self.take(sender(), report)
        return web.Response(status=204)


class MemberResults:
    """Waits for the members' scores of the final model to reach the registry, and lists them.

    `final_model` returns the number that identifies that model, or None while the run goes on.
    """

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
