"""Assembles a node's part in an RL run: turns, shares and dispatching."""

from functools import partial

from aiohttp import ClientSession, web
from aiohttp.typedefs import Handler

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco.tasks.rl.dispatch.placement import Rules
from p2pdiloco.tasks.rl.environments import Task
from p2pdiloco.tasks.rl.rules import limits_of, rl_of, rulebook_of, step_of, step_size_of, task_key
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic, sender
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.training.learner.messages import Ready
from p2pdiloco_daemon.training.learner.supervision import learner as learners
from p2pdiloco_daemon.training.rl.dispatch.client import RemoteWorker, WorkerClient, worker_client
from p2pdiloco_daemon.training.rl.dispatch.dispatcher import Dispatcher
from p2pdiloco_daemon.training.rl.dispatch.intake import Intake
from p2pdiloco_daemon.training.rl.dispatch.reward_watch import RewardWatch
from p2pdiloco_daemon.training.rl.dispatch.routes import RolloutRoutes
from p2pdiloco_daemon.training.rl.dispatch.share_receiver import ShareReceiver
from p2pdiloco_daemon.training.rl.dispatch.swarm_view import SwarmView
from p2pdiloco_daemon.training.rl.results import RecentEpisodes
from p2pdiloco_daemon.training.rl.worker.interface import (
    RolloutsBusy,
    Worker,
)
from p2pdiloco_daemon.training.rl.worker.worker import Rollouts
from p2pdiloco_daemon.training.shell.node_shell import NodeShell


class RlService:
    """A node's services in an RL run. `member.workloads.rl` sets `learner` and `rollouts` once
    started."""

    def __init__(
        self, signed: SignedSpec, shell: NodeShell, traffic: Traffic, files: RunFiles, task: Task
    ) -> None:
        """Assembles the parts. `task` may block, so it is used only in threads."""
        self.learner: learners.Learner | None = None
        self.rollouts: Rollouts | None = None
        self._spec = files.localized(signed.spec)
        self._traffic = traffic
        self._swarm = SwarmView(shell)
        rl = rl_of(signed.spec)
        self.watch = RewardWatch(self._swarm, rl.num_groups_min, rl.group_size)
        rules_of = partial(rulebook_of, self._spec, task_key(self._spec), task=task)
        self._intake = Intake(rules_of, self._draft_from)
        self.episodes = RecentEpisodes(rules_of)
        self._shares = ShareReceiver(
            self._swarm, rl.group_size, self._intake, lambda: self.learner, self.episodes
        )
        self._routes = RolloutRoutes(self._player, traffic, lambda: self._swarm.dispatcher)
        self._dispatcher: Dispatcher | None = None

    def add_to(self, app: web.Application) -> None:
        app.middlewares.append(self._notice)
        self._routes.add_to(app)
        self._shares.add_to(app.router)

    def on_learner(self, event: learners.LearnerEvent) -> None:
        if isinstance(event, Ready):
            self._shares.learner_started()

    async def dispatch(self, exchange: Exchange, session: ClientSession) -> None:
        """Runs the dispatcher until cancelled."""
        limits = limits_of(self._spec)
        async with worker_client(session, self._traffic) as client:
            self._dispatcher = Dispatcher(
                self._swarm,
                partial(self._worker, client),
                self._shares,
                exchange,
                lambda version, *more: step_of(self._intake.rulebook_of(version), *more),
                step_size_of(self._spec),
                Rules(
                    turns_max=limits.turns_max,
                    tokens_max=limits.tokens_max,
                    answer_tokens_max=limits.answer_tokens_max,
                ),
                self._spec.sync.inner_steps,
                self._intake,
                self.watch,
            )
            await self._dispatcher.run()

    def status(self) -> view.Dispatching:
        return self._dispatcher.status() if self._dispatcher else view.Dispatching()

    def _draft_from(self, episode: bytes) -> None:
        if self.rollouts:
            self.rollouts.draft_from(episode)

    def _player(self) -> Rollouts | None:
        """Returns this node's worker, unless it is to get no turns now."""
        return None if self.watch.is_pausing else self.rollouts

    def _worker(self, client: WorkerClient, peer: PeerId) -> Worker:
        if peer != self._swarm.me:
            return RemoteWorker(client, peer)
        player = self._player()
        if player is None:
            raise RolloutsBusy("this node plays no turns now")
        return player

    @web.middleware
    async def _notice(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Reports each rollout request to the timeout that detects an idle dispatcher."""
        if self._dispatcher and request.path.startswith("/v1/rollouts/"):
            self._dispatcher.on_request(PeerId(sender()))
        return await handler(request)
