"""Runs gossip rounds: exchanges vectors, and moves the learner on."""

from collections.abc import Iterator
from contextlib import contextmanager

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.mixing import Continuation
from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.ids import MixId
from p2pdiloco_daemon.learner import learner as learners
from p2pdiloco_daemon.learner import messages
from p2pdiloco_daemon.shell.interface import Shell
from p2pdiloco_daemon.shell.strategies.base import StrategyHandlers
from p2pdiloco_daemon.shell.strategies.gossip.disagreement import DisagreementMonitor
from p2pdiloco_daemon.shell.strategies.gossip.outer_step import GossipOuterStep
from p2pdiloco_daemon.shell.strategies.gossip.vectors import MixSettings, Vectors
from p2pdiloco_daemon.status import view

LEARNER_DIED = "the learner died before the round ended"

RoundAction = actions.CutRound | actions.FinishRound


class GossipHandlers(StrategyHandlers):
    def __init__(self, shell: Shell, settings: MixSettings) -> None:
        super().__init__(shell)
        self.served = self._vectors = Vectors(shell.storage, settings)
        self._outer = GossipOuterStep(shell.storage.replica, self._vectors, settings)
        self._has_partner_mix2 = settings.has_partner_mix2
        self._monitor = DisagreementMonitor(shell.exchange, self._vectors, self._outer)
        self._cuts: dict[int, actions.CutRound] = {}
        self._endings: dict[int, tuple[actions.FinishRound, Continuation | FragmentState]] = {}
        """By fragment, what the learner was given to start the next round from."""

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
                self._cuts[shell.learner.snapshot(fragment, round_, hold=True)] = action
            case actions.CutRound():
                self._unfinished(action, LEARNER_DIED)
            case actions.FinishRound(is_last=True):
                shell.start(self._average(action), f"average fragment {action.fragment}")
            case actions.FinishRound():
                shell.start(self._finish(action), f"end round of fragment {action.fragment}")
            case _:
                raise AssertionError(action)

    def on_learner(self, event: learners.LearnerEvent) -> None:
        super().on_learner(event)
        self._monitor.on_learner(event)
        match event:
            case learners.Snapshot() if cut := self._cuts.pop(event.request_id, None):
                self._shell.start(self._cut(cut, event.values), f"cut fragment {cut.fragment}")
            case messages.SnapshotRefused() if cut := self._cuts.pop(event.request_id, None):
                self._unfinished(cut, event.reason)
            case learners.RoundLeft():
                self._round_left(event)
            case messages.Installed():
                self._installed(event)
            case learners.Died():
                for cut in self._cuts.values():
                    self._unfinished(cut, LEARNER_DIED)
                for action, _ in self._endings.values():
                    self._unfinished(action, LEARNER_DIED)
                self._cuts.clear()
                self._endings.clear()

    async def run(self) -> None:
        await self._monitor.compare(self._shell.node.read.gossip_partners)

    def disagreement(self) -> view.Disagreement:
        return self._monitor.status()

    async def _cut(self, action: actions.CutRound, local: Vector) -> None:
        mix = MixId(action.fragment, action.round, "outer")
        with self._reporting_failure(action):
            if self._has_partner_mix2:
                swap = await self._storage.compute(self._outer.cut_for_partners, action, local)
            else:
                swap = await self._storage.compute(self._outer.cut, mix, local, action.partners)
            self._vectors.offer(swap)
            self._shell.post(events.RoundCut(action.fragment, action.round))

    async def _finish(self, action: actions.FinishRound) -> None:
        """Ends a round. The learner continues by itself, or after a Mix2 from the new state."""
        p = action.fragment
        version = action.version
        learner = self._shell.learner
        with self._reporting_failure(action):
            if action.outers is None:
                start = await self._storage.compute(self._outer.continuation, action)
                self._endings[p] = action, start
                is_sent = learner and learner.end_round(p, version, start.base, start.share)
            else:
                outer = self._outer
                finish = outer.finish_with_partners if self._has_partner_mix2 else outer.finish_cut
                state = await self._storage.compute(finish, action)
                self._endings[p] = action, state
                is_sent = learner and learner.install(p, version, state.anchor)
            if not is_sent:
                del self._endings[p]
                self._unfinished(action, LEARNER_DIED)

    async def _average(self, action: actions.FinishRound) -> None:
        with self._reporting_failure(action):
            self._finished(await self._storage.compute(self._outer.average, action))

    def _round_left(self, event: learners.RoundLeft) -> None:
        match self._endings.pop(event.fragment, None):
            case (action, Continuation() as start) if action.version == event.version:
                hold = self._hold(action, start, event.values)
                self._shell.start(hold, f"hold fragment {event.fragment}")

    async def _hold(self, action: actions.FinishRound, start: Continuation, local: Vector) -> None:
        with self._reporting_failure(action):
            self._finished(await self._storage.compute(self._outer.finish, action, start, local))

    def _installed(self, event: messages.Installed) -> None:
        match self._endings.get(event.fragment):
            case (_, FragmentState() as state) if state.version == event.version:
                del self._endings[event.fragment]
                self._finished(state)

    def _finished(self, state: FragmentState) -> None:
        self._storage.hold_own(state)
        self._shell.merged()
        self._shell.post(events.RoundFinished(state.fragment, state.version, state.digest))

    def _unfinished(self, action: RoundAction, reason: str) -> None:
        self._shell.post(events.RoundUnfinished(action.fragment, action.round, reason))

    @contextmanager
    def _reporting_failure(self, action: RoundAction) -> Iterator[None]:
        try:
            yield
        except P2PDilocoError as error:
            self._shell.report_damage(error)
            self._unfinished(action, str(error))
