"""The handlers of the gossip strategy, which exchange vectors with partners and end each round.

While the learner trains, partners exchange the parameters from which the round started (Mix1). The
round then ends in one of two ways:

- Without a Mix2, the learner never waits. The outer step is prepared in advance, and the learner
  applies it to its own values. It reports those values, from which we compute the same new state.
- A Mix2 is a second exchange, of outer gradients. The core first sends `CutRound`, which blocks the
  learner during that exchange. We then compute the new state, and install it in the learner.

Either way, `_commit` stores the new state and tells the core. The arithmetic is in `outer_step.py`.
At the end of the run, a *last mix* may average the members' final models. `DisagreementMonitor`
measures for the status how far the partners' models are from ours.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from p2pdiloco.errors import P2PDilocoError, PeerError
from p2pdiloco.learn.predictions import prediction_distance, unpack_predictions
from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.mixing import Continuation
from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.ids import MixId, PeerId
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.curve import Curve
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.supervision import learner as learners
from p2pdiloco_daemon.training.shell.interface import Expected, Shell
from p2pdiloco_daemon.training.shell.strategies.base import StrategyHandlers
from p2pdiloco_daemon.training.shell.strategies.gossip.outer_step import GossipOuterStep
from p2pdiloco_daemon.training.shell.strategies.gossip.vectors import MixSettings, Vectors

LEARNER_DIED = "the learner died before the round ended"

RoundAction = actions.CutRound | actions.FinishRound
COMPARE_S = 20.0
COMPARED_MAX = 4
"""At most this many partners are asked for their 32 KiB of predictions at a time."""


logger = logging.getLogger(__name__)


class GossipHandlers(StrategyHandlers):
    def __init__(self, shell: Shell, settings: MixSettings) -> None:
        super().__init__(shell)
        self._vectors = Vectors(shell.storage, settings)
        self.served = self._vectors
        self._outer = GossipOuterStep(shell.storage.replica, self._vectors, settings)
        self._has_partner_mix2 = settings.has_partner_mix2
        self._monitor = DisagreementMonitor(shell.exchange, self._vectors, self._outer)
        self._awaiting_snapshot: dict[int, actions.CutRound] = {}
        """The actions that wait for a learner snapshot, by the id of the request."""
        self._unconfirmed: dict[int, tuple[actions.FinishRound, Continuation | FragmentState]] = {}
        """By fragment, the outer step or new state that the learner has yet to confirm."""

    def carry_out(self, action: actions.Action) -> None:
        shell = self._shell
        match action:
            case actions.OpenMix(mix, partners) if mix.part == "local":
                self._vectors.open_last(mix, partners)
            case actions.OpenMix(mix, partners, density):
                self._vectors.open(mix, partners, density)
            case actions.FetchMix(mix, peer, idle_timeout_s):
                fetch = self._vectors.fetch(shell, mix, peer, idle_timeout_s)
                shell.start(fetch, f"fetch {mix} of {peer}")
            case actions.CutRound(fragment, round_) if shell.learner:
                request_id = shell.learner.snapshot(fragment, round_, hold=True)
                self._awaiting_snapshot[request_id] = action
            case actions.CutRound():
                self._fail(action, LEARNER_DIED)
            case actions.FinishRound(fragment, is_last=True):
                shell.start(self._average_final_models(action), f"average fragment {fragment}")
            case actions.FinishRound(fragment, outers=None):
                shell.start(self._send_outer_step(action), f"end round of fragment {fragment}")
            case actions.FinishRound(fragment):
                shell.start(self._install_after_mix2(action), f"end round of fragment {fragment}")
            case _:
                raise AssertionError(action)

    def on_learner(self, event: learners.LearnerEvent) -> None:
        super().on_learner(event)
        self._monitor.on_learner(event)
        match event:
            case learners.Snapshot() if event.request_id in self._awaiting_snapshot:
                action = self._awaiting_snapshot.pop(event.request_id)
                offer = self._offer_outer_gradient(action, event.values)
                self._shell.start(offer, f"cut fragment {action.fragment}")
            case messages.SnapshotRefused() if event.request_id in self._awaiting_snapshot:
                self._fail(self._awaiting_snapshot.pop(event.request_id), event.reason)
            case learners.RoundLeft():
                self._on_outer_step_applied(event)
            case messages.Installed():
                self._on_installed(event)
            case learners.Died():
                self._fail_all(LEARNER_DIED)

    async def run(self) -> None:
        await self._monitor.compare(self._shell.node.read.gossip_partners)

    def disagreement(self) -> view.Disagreement:
        return self._monitor.status()

    # ------------------------------------------------ the end of a round without a Mix2

    async def _send_outer_step(self, action: actions.FinishRound) -> None:
        """Prepares the outer step, which the learner applies after its next inner step."""
        learner = self._shell.learner
        with self._reporting_failure(action):
            step = await self._storage.compute(self._outer.continuation, action)
            self._unconfirmed[action.fragment] = action, step
            is_sent = learner and learner.end_round(
                action.fragment, action.version, step.base, step.share
            )
            if not is_sent:
                del self._unconfirmed[action.fragment]
                self._fail(action, LEARNER_DIED)

    def _on_outer_step_applied(self, event: learners.RoundLeft) -> None:
        match self._unconfirmed.pop(event.fragment, None):
            case (action, Continuation() as step) if action.version == event.version:
                repeat = self._repeat_outer_step(action, step, event.values)
                self._shell.start(repeat, f"hold fragment {event.fragment}")

    async def _repeat_outer_step(
        self, action: actions.FinishRound, step: Continuation, local: Vector
    ) -> None:
        """Commits the state that the learner has reached by applying `step` to `local`."""
        with self._reporting_failure(action):
            state = await self._storage.compute(self._outer.finish, action, step, local)
            self._commit(state)

    # ------------------------------------------------ the end of a round with a Mix2

    async def _offer_outer_gradient(self, action: actions.CutRound, local: Vector) -> None:
        """Encodes our side of Mix2 from the blocked learner's values, and serves it to partners."""
        with self._reporting_failure(action):
            if self._has_partner_mix2:
                swap = await self._storage.compute(self._outer.cut_for_partners, action, local)
            else:
                mix = MixId(action.fragment, action.round, "outer")
                swap = await self._storage.compute(self._outer.cut, mix, local, action.partners)
            self._vectors.offer(swap)
            self._shell.post(events.RoundCut(action.fragment, action.round))

    async def _install_after_mix2(self, action: actions.FinishRound) -> None:
        """Computes the new state, and installs it in the learner, which unblocks the learner."""
        learner = self._shell.learner
        outer = self._outer
        finish = outer.finish_with_partners if self._has_partner_mix2 else outer.finish_cut
        with self._reporting_failure(action):
            state = await self._storage.compute(finish, action)
            self._unconfirmed[action.fragment] = action, state
            is_sent = learner and learner.install(action.fragment, action.version, state.anchor)
            if not is_sent:
                del self._unconfirmed[action.fragment]
                self._fail(action, LEARNER_DIED)

    def _on_installed(self, event: messages.Installed) -> None:
        match self._unconfirmed.get(event.fragment):
            case (_, FragmentState() as state) if state.version == event.version:
                del self._unconfirmed[event.fragment]
                self._commit(state)

    # ------------------------------------------------ the end of the run

    async def _average_final_models(self, action: actions.FinishRound) -> None:
        with self._reporting_failure(action):
            state = await self._storage.compute(self._outer.average, action)
            self._commit(state)

    # ------------------------------------------------ answers to the core

    def _commit(self, state: FragmentState) -> None:
        self._storage.hold_own(state)
        self._shell.merged()
        self._shell.post(events.RoundFinished(state.fragment, state.version, state.digest))

    def _fail(self, action: RoundAction, reason: str) -> None:
        self._shell.post(events.RoundUnfinished(action.fragment, action.round, reason))

    def _fail_all(self, reason: str) -> None:
        """Fails every action that waits for the learner."""
        for cut in self._awaiting_snapshot.values():
            self._fail(cut, reason)
        for finish, _ in self._unconfirmed.values():
            self._fail(finish, reason)
        self._awaiting_snapshot.clear()
        self._unconfirmed.clear()

    @contextmanager
    def _reporting_failure(self, action: RoundAction) -> Iterator[None]:
        try:
            yield
        except P2PDilocoError as error:
            self._shell.report_damage(error)
            self._fail(action, str(error))


class DisagreementMonitor:
    """Measures the distance to partners, in predictions and in parameters."""

    def __init__(self, exchange: Exchange, vectors: Vectors, outer: GossipOuterStep) -> None:
        self._exchange = exchange
        self._vectors = vectors
        self._outer = outer
        self._step = 0
        self._distance: float | None = None
        """The mean Jensen-Shannon distance to the partners that were compared last."""
        self._distances = Curve()

    def on_learner(self, event: learners.LearnerEvent) -> None:
        if isinstance(event, messages.Evaluated):
            self._vectors.predictions = _if_comparable(event.predictions)
        elif isinstance(event, messages.StepsDone):
            self._step = event.step

    def status(self) -> view.Disagreement:
        parameters, share = self._outer.distance or (None, None)
        return view.Disagreement(
            outputs=self._distance,
            parameters=parameters,
            parameters_share=share,
            curve=self._distances.points(),
        )

    async def compare(self, partners: Callable[[], Sequence[PeerId]]) -> None:
        """Compares predictions periodically, and adds a point whenever any have changed."""
        compared: list[bytes] = []
        while True:
            await asyncio.sleep(COMPARE_S)
            if self._vectors.predictions is None:
                continue
            own = self._vectors.predictions
            predictions: list[bytes] = [own]
            distances = []
            for peer in partners()[:COMPARED_MAX]:
                with suppress(*Expected):
                    theirs = await self._exchange.predictions(peer)
                    mine = unpack_predictions(own)
                    distances.append(prediction_distance(mine, unpack_predictions(theirs)))
                    predictions.append(theirs)
            if distances and predictions != compared:
                compared = predictions
                self._distance = sum(distances) / len(distances)
                self._distances.add(self._step, self._distance)
                in_parameters, share_of_norm = self._outer.distance or (0.0, 0.0)
                logger.info(
                    "disagreement with %d partners: %.4f in outputs (Jensen-Shannon), "
                    "%.3f in parameters (%.2f %%)",
                    len(distances),
                    self._distance,
                    in_parameters,
                    100 * share_of_norm,
                )


def _if_comparable(predictions: bytes) -> bytes | None:
    """Returns None for the predictions of a diverged model, which cannot be compared."""
    with suppress(PeerError):
        unpack_predictions(predictions)
        return predictions
    return None
