"""Signs the result of a finished run, and serves it to the members; see `run_result.py`."""

import asyncio
from collections.abc import Callable, Sequence
from math import inf

from aiohttp import web

from p2pdiloco.optim.fragment_state import payload_digest
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco_bootstrap.libp2p.transport.serving import send_body, sender
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.run_result import RunResult
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import Scale
from p2pdiloco_daemon.status.whole_run import Evaluation, ResultSummary
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.training.run_result import (
    RESULT_PATH,
    WEIGHTS_PATH,
    Result,
    ResultAnswer,
    SignedResult,
    write_result,
)
from p2pdiloco_daemon.training.shell.node_shell import NodeShell


class ResultPublisher:
    """Holds the result of the run's present end, and knows which members have it.

    `is_coming` says whether the node is at work on a result. The chosen weights are served from
    memory, so that a full disk here costs the members nothing.
    """

    def __init__(
        self, peer: BootstrapPeer, shell: NodeShell, is_coming: Callable[[], bool]
    ) -> None:
        self.last_sent_at = -inf
        """When weights were last sent to a member, by the event loop's clock."""
        self._options = peer.options
        self._traffic = peer.traffic
        self._shell = shell
        self._is_coming = is_coming
        self._result: Result | None = None
        self._signed: SignedResult | None = None
        self._weights: dict[str, memoryview] = {}
        self._holders: set[str] = set()

    def add_routes(self, app: web.Application) -> None:
        app.router.add_get(RESULT_PATH + "/{held}", self._answer)
        app.router.add_get(WEIGHTS_PATH + "/{digest}", self._send_weights, allow_head=False)

    async def publish(self, chosen: RunResult, evaluation: Evaluation) -> None:
        """Signs and stores the result of the model that the node holds."""
        run = self._options.signed
        end = tuple(head.digest for head in self._shell.node.read.heads())
        is_final_state = not (chosen.is_earlier or chosen.is_average)
        weights = [] if is_final_state else await asyncio.to_thread(_by_digest, chosen.anchors)
        scale = Scale.of_run(run.spec)
        # In a run on own data, any score here is of the owner's data.
        evaluated = chosen.evaluated if run.spec.shares_data else None
        result = Result(
            run_id=run.run_id,
            end=end,
            weights=tuple(digest for digest, _ in weights),
            num_merges=chosen.num_merges,
            tokens=chosen.tokens,
            held_out=scale.describe(evaluated) if evaluated else None,
            summary=summary_of(chosen, evaluation, scale, has_scores=evaluated is not None),
        )
        signed = SignedResult.of(result, self._options.owner)
        with logging_store_errors():
            await asyncio.to_thread(write_result, self._options.directory, signed)
        self._result = result
        self._signed = signed
        self._weights = dict(weights)
        self._holders.clear()

    def summary(self) -> ResultSummary | None:
        return self._result.summary if self._result and self._is_current else None

    def is_owed_to(self, member: str) -> bool:
        return self._is_current and member not in self._holders

    @property
    def _is_current(self) -> bool:
        digests = (head.digest for head in self._shell.node.read.heads())
        return bool(self._result and self._shell.finished.is_set() and self._result.is_of(digests))

    async def _answer(self, request: web.Request) -> web.Response:
        """Sends the result, unless the path's `held` is its tag, which says that the member has it.

        Such a request is the member's acknowledgement.
        """
        answer = ResultAnswer()
        if not (self._signed and self._is_current):
            answer = ResultAnswer(is_coming=self._is_coming())
        elif request.match_info["held"] != self._signed.tag:
            answer = ResultAnswer(result=self._signed)
        elif self._shell.node.read.member(PeerId(sender())):
            self._holders.add(sender())
            self._shell.changes.notify()
        return web.json_response(text=answer.model_dump_json())

    async def _send_weights(self, request: web.Request) -> web.StreamResponse:
        values = self._weights.get(request.match_info["digest"])
        if values is None:
            raise web.HTTPNotFound(text="not of the run's result")
        response = await send_body(request, values, "file", self._traffic)
        self.last_sent_at = asyncio.get_running_loop().time()
        return response


def summary_of(
    chosen: RunResult, evaluation: Evaluation, scale: Scale, *, has_scores: bool
) -> ResultSummary:
    """Returns what every member may know of the chosen model."""
    evaluated = chosen.evaluated
    if not (evaluated and has_scores):
        return ResultSummary(general=chosen.general)
    return ResultSummary(
        measure=scale.title,
        before=None if chosen.base_loss is None else scale.of(chosen.base_loss),
        after=scale.of(evaluated.loss),
        accuracy_before=chosen.base_accuracy,
        accuracy=evaluated.accuracy,
        num_examples=evaluated.num_examples or None,
        comparison=evaluation.comparison,
        earlier_model=evaluation.earlier_model,
        general=chosen.general,
    )


def _by_digest(anchors: Sequence[Vector]) -> list[tuple[str, memoryview]]:
    views = [anchor.data.cast("B") for anchor in anchors]
    return [(payload_digest(view), view) for view in views]
