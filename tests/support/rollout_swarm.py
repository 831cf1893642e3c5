"""A swarm in virtual time: real dispatchers and share receivers, fake workers and learners.

The policy is a function: each trajectory has one true episode, and a worker gives it turn by turn.
"""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import Protocol

from p2pdiloco.errors import PeerError
from p2pdiloco.learn.text import ByteTokenizer
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.rollout.request import Token
from p2pdiloco.tasks.rl.assignment import SHARED, StepTasks
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.conversation import Limits, Policy
from p2pdiloco.tasks.rl.dispatch.placement import Rules
from p2pdiloco.tasks.rl.dispatch.share_assignment import ShareRecipient
from p2pdiloco.tasks.rl.dispatch.step_size import StepSize
from p2pdiloco.tasks.rl.dispatch.turns import Held, Holding, Load, Step, TurnId
from p2pdiloco.tasks.rl.environments.guess import Guess
from p2pdiloco.tasks.rl.episode_buffer import until
from p2pdiloco.tasks.rl.episodes import Episode, pack, unpack
from p2pdiloco_daemon.network.client import Busy, Refused, Unreachable
from p2pdiloco_daemon.training.rl.dispatch.dispatcher import Dispatcher
from p2pdiloco_daemon.training.rl.dispatch.intake import Intake
from p2pdiloco_daemon.training.rl.dispatch.reward_watch import RewardWatch
from p2pdiloco_daemon.training.rl.dispatch.share_receiver import (
    NotYet,
    ShareReceiver,
    ShareRefused,
    pack_groups,
    unpack_share,
)
from p2pdiloco_daemon.training.rl.worker.interface import (
    Played,
    RolloutsBusy,
    TurnRefused,
    WorkerLoad,
)

ANNA, BERT, CLEO = (PeerId(name) for name in ("anna", "bert", "cleo"))
NUM_GROUPS, GROUP_SIZE = 4, 3
NUM_TRAJECTORIES = NUM_GROUPS * GROUP_SIZE
STEP_SIZE = StepSize(NUM_TRAJECTORIES)
INNER_STEPS = 4
LIMITS = Limits(turns_max=4, answer_tokens_max=1, tokens_max=96)
LATENCY_S = 0.05
SILENCE_S = 4.0
"""Until the others notice that a node is dead."""
LEARN_S = 2.0


def rollout_config(step: int) -> RolloutConfig:
    return RolloutConfig(
        tasks=StepTasks("run", step, SHARED, NUM_GROUPS, GROUP_SIZE, STEP_SIZE.growth_max),
        task=Guess(),
        tokenizer=ByteTokenizer(),
        policy=Policy(stop_tokens=frozenset(b"\n")),
        limits=LIMITS,
        versions=frozenset({step}),
    )


def step_of(number: int, draw: int = 0, growth: int = 1) -> Step:
    rules = rollout_config(number)
    prompts = [len(rules.conversation(g * GROUP_SIZE).tokens) for g in range(growth * NUM_GROUPS)]
    return Step(
        number=number, prompt_tokens=tuple(prompts), group_size=GROUP_SIZE, draw=draw, growth=growth
    )


def episode_of(step: int, trajectory: int) -> Episode:
    conversation = rollout_config(step).conversation(trajectory)
    while conversation.episode is None:
        text = f"/{step}/{trajectory}/{conversation.turn}"
        digit = blake2b(text.encode(), digest_size=1).digest()[0] % 10
        conversation.answered([Token(ord("0") + digit, -1.0, step)])
    return conversation.episode


@dataclass
class Worker:
    """`manner` is "honest" or how it fails; `turn_s` is what a turn takes."""

    manner: str = "honest"
    turn_s: float = 1.0
    num_rows: int = 4
    is_up: bool = True
    version: int = 0
    num_unsent: int = 0
    kept: dict[int, tuple[int, bool]] = field(default_factory=dict)
    """By trajectory of the present step: turns that it holds, and whether that is the end."""
    drafted_from: list[bytes] = field(default_factory=list)
    played: Counter[TurnId] = field(default_factory=Counter)
    num_running: int = 0
    num_running_max: int = 0

    def install(self, version: int) -> None:
        self.version = version
        self.kept.clear()

    @property
    def is_ready(self) -> bool:
        return self.is_up

    async def load(self) -> WorkerLoad:
        if not self.is_up:
            raise RolloutsBusy("the rollout worker is starting")
        held = tuple(self._held(trajectory) for trajectory in sorted(self.kept))
        if self.manner == "claims ends":
            held = tuple(replace(of, holding=Holding.ENDED, turn=_before(of)) for of in held)
        load = Load(
            num_rows=self.num_rows,
            cache_tokens=1 << 16,
            prefill_tokens_per_s=1e4,
            token_s=((1, self.turn_s),),
            held=held,
        )
        return WorkerLoad(self.version, load)

    async def play(self, turn: TurnId, history: bytes, *, dispatched: bool = True) -> Played:
        if not self.is_up:
            raise RolloutsBusy("the rollout worker is starting")
        if turn.step != self.version:
            raise TurnRefused(f"step {turn.step}; this worker has policy {self.version}")
        num_known = len(unpack(history).answers) if history else 0
        if not history and turn.turn and self.kept.get(turn.trajectory) != (turn.turn, False):
            raise TurnRefused("the history is missing")
        assert num_known in (0, turn.turn)
        if turn.turn:
            self.kept[turn.trajectory] = (turn.turn, False)
        self.num_running += 1
        self.num_running_max = max(self.num_running_max, self.num_running)
        try:
            await asyncio.sleep(math.inf if self.manner == "silent" else self.turn_s)
        finally:
            self.num_running -= 1
        if not self.is_up:
            raise RolloutsBusy("the rollout worker died")
        self.played[turn] += 1
        played = self._given(turn.trajectory, turn.turn + 1)
        self.kept[turn.trajectory] = (turn.turn + 1, played.held.holding is Holding.ENDED)
        return played

    async def held(self, step: int, trajectory: int) -> Played:
        if not self.is_up or step != self.version or trajectory not in self.kept:
            raise RolloutsBusy("not held")
        return self._given(trajectory, self.kept[trajectory][0])

    def _given(self, trajectory: int, num_turns: int) -> Played:
        whole = episode_of(self.version, trajectory)
        num_turns = min(num_turns, len(whole.answers))
        is_ended = num_turns == len(whole.answers)
        episode = until(whole, num_turns)
        if self.manner == "unknown token":
            episode = replace(episode, tokens=(1 << 20, *episode.tokens[1:]))
        data = b"rubbish" if self.manner == "rubbish" else pack(episode)
        holding = Holding.ENDED if is_ended else Holding.READY
        turn = TurnId(self.version, trajectory, num_turns - is_ended)
        return Played(Held(turn, holding, len(episode.tokens)), 0, data)

    def _held(self, trajectory: int) -> Held:
        return self._given(trajectory, self.kept[trajectory][0]).held


def _before(held: Held) -> TurnId:
    """The last turn that is behind what is held."""
    turn = held.turn
    return turn if held.holding is Holding.ENDED else replace(turn, turn=turn.turn - 1)


class Node:
    """`world` says what it sees of the others."""

    def __init__(self, name: PeerId, world: World, life: int) -> None:
        self.me = name
        self.world = world
        self.life = life
        self.version = world.version
        self.head: str | None = "ours"
        self.worker = Worker(version=world.version)
        self.learnt: list[tuple[int, tuple[int, ...]]] = []
        """(step, trajectories) of each share that its learner got."""
        self.episodes: list[Episode] = []
        self.steps = 0
        self.step_s = 0.0
        self.growths: dict[int, int] = {}
        """The growth that came with each step's share."""
        self.blamed: list[tuple[PeerId, str]] = []
        self.notes: list[str] = []
        self._learning: set[asyncio.Task[None]] = set()
        intake = Intake(rollout_config, lambda data: self.worker.drafted_from.append(data))
        self.receiver = ShareReceiver(
            self,
            GROUP_SIZE,
            intake,
            lambda: self,
        )
        self.watch = RewardWatch(self, NUM_GROUPS, GROUP_SIZE)
        self.dispatcher_ = Dispatcher(
            self,
            lambda peer: self.worker if peer == name else Remote(world.peers_of(name), peer),
            self.receiver,
            world.peers_of(name),
            step_of,
            STEP_SIZE,
            Rules(turns_max=LIMITS.turns_max, tokens_max=LIMITS.tokens_max),
            INNER_STEPS,
            intake,
            self.watch,
        )

    @property
    def dispatcher(self) -> PeerId | None:
        return self.world.dispatcher_seen_by(self.me)

    def may_dispatch(self, peer: PeerId) -> bool:
        return peer == self.dispatcher

    def workers(self) -> list[PeerId]:
        return self.world.seen()

    def learners(self) -> Mapping[PeerId, ShareRecipient]:
        return {
            peer: ShareRecipient(node.life, node.steps, node.steps > 0 or node.version > 0)
            for peer in self.world.seen()
            if (node := self.world.nodes[peer])
        }

    def blame(self, peer: PeerId, reason: str) -> None:
        self.blamed.append((peer, reason))

    def on_request(self, peer: PeerId) -> None:
        self.dispatcher_.on_request(peer)

    def skip_synchronizer(self, reason: str) -> None:
        self.world.passed_over.append(self.me)

    def expect_shares(self, version: int, seconds: float) -> None:
        raise AssertionError("these learners report no speeds")

    def step_aside(self, reason: str, seconds: float) -> None:
        self.world.aside_until[self.me] = asyncio.get_running_loop().time() + seconds

    def note(self, text: str) -> None:
        self.notes.append(text)

    def learn(self, step: int, episodes: Sequence[bytes], growth: int) -> bool:
        trajectories = tuple(unpack(data).trajectory for data in episodes)
        self.learnt.append((step, trajectories))
        self.growths[step] = growth
        self.episodes += map(unpack, episodes)
        learning = asyncio.create_task(self._learn(step))
        self._learning.add(learning)
        learning.add_done_callback(self._learning.discard)
        return True

    async def _learn(self, step: int) -> None:
        await asyncio.sleep(LEARN_S)
        if step == self.version:
            self.steps += INNER_STEPS
            self.step_s = LEARN_S

    def stop(self) -> None:
        for learning in self._learning:
            learning.cancel()


class Reached(Protocol):
    """Of a node, what others ask."""

    worker: Worker
    receiver: ShareReceiver

    def blame(self, peer: PeerId, reason: str) -> None: ...
    def on_request(self, peer: PeerId) -> None: ...


class Around(Protocol):
    """Who is there, and who is deaf."""

    @property
    def nodes(self) -> Mapping[PeerId, Reached]: ...
    @property
    def dead(self) -> Collection[PeerId]: ...
    @property
    def deaf(self) -> Collection[PeerId]: ...


class Peers:
    """What one node can ask the others."""

    def __init__(self, me: PeerId, world: Around) -> None:
        self._me = me
        self.world = world

    async def reach(self, peer: str) -> Reached:
        await asyncio.sleep(LATENCY_S)
        name = PeerId(peer)
        if name in self.world.dead or name not in self.world.nodes:
            raise Unreachable(f"{peer} is not there")
        if name in self.world.deaf:
            await asyncio.sleep(60)
            raise Unreachable(f"{peer} is silent")
        node = self.world.nodes[name]
        node.on_request(self._me)
        return node

    async def hand(self, peer: str, path: str, body: bytes) -> None:
        node = await self.reach(peer)
        step = int(path.split("/")[-1])
        try:
            share = unpack_share(body)
            await node.receiver.take(self._me, step, share.episodes, share.growth)
        except NotYet as error:
            raise Busy(peer, 503, str(error)) from error
        except ShareRefused as error:
            raise Refused(peer, 409, str(error)) from error
        except PeerError as error:
            node.blame(self._me, str(error))
            raise Refused(peer, 409, str(error)) from error

    async def get(self, peer: str, path: str, max_bytes: int) -> bytearray:
        node = await self.reach(peer)
        groups = node.receiver.groups(int(path.split("/")[-1]))
        if groups is None:
            raise Refused(peer, 404, "no share was taken here")
        return bytearray(pack_groups(groups))


@dataclass
class Remote:
    """A peer's worker behind the simulated network."""

    peers: Peers
    peer: PeerId

    async def load(self) -> WorkerLoad:
        worker = (await self.peers.reach(self.peer)).worker
        if not worker.is_ready:
            raise Busy(self.peer, 503, "no worker")
        return replace(await worker.load(), rtt_s=LATENCY_S)

    async def play(self, turn: TurnId, history: bytes) -> Played:
        node, world = await self.peers.reach(self.peer), self.peers.world
        played = await node.worker.play(turn, history)
        if node is not world.nodes[self.peer] or self.peer in world.dead:
            raise Unreachable(f"{self.peer} broke off")
        return played

    async def held(self, step: int, trajectory: int) -> Played:
        try:
            return await (await self.peers.reach(self.peer)).worker.held(step, trajectory)
        except RolloutsBusy as error:
            raise Refused(self.peer, 404, "not held") from error


@dataclass
class World:
    """Merges as soon as the median living learner has done its steps."""

    names: tuple[PeerId, ...] = (ANNA, BERT, CLEO)
    version: int = 0
    dead: dict[PeerId, float] = field(default_factory=dict)
    """Since when."""
    deaf: set[PeerId] = field(default_factory=set)
    aside_until: dict[PeerId, float] = field(default_factory=dict)
    """Who has stepped aside, and so is not elected."""
    nodes: dict[PeerId, Node] = field(default_factory=dict)
    claims: dict[PeerId, PeerId] = field(default_factory=dict)
    """Who dispatches in the view of some nodes, where it is not the usual."""
    running: dict[PeerId, asyncio.Task[None]] = field(default_factory=dict)
    merged_at: list[float] = field(default_factory=list)
    passed_over: list[PeerId] = field(default_factory=list)
    """Who has no more patience with the dispatcher."""
    _lives: Counter[PeerId] = field(default_factory=Counter)

    def peers_of(self, name: PeerId) -> Peers:
        return Peers(name, self)

    def seen(self) -> list[PeerId]:
        now = asyncio.get_running_loop().time()
        return [n for n in self.nodes if n not in self.dead or now < self.dead[n] + SILENCE_S]

    def dispatcher_seen_by(self, name: PeerId) -> PeerId | None:
        now = asyncio.get_running_loop().time()
        seen = [each for each in self.seen() if now >= self.aside_until.get(each, now)]
        return self.claims.get(name, seen[self.version % len(seen)] if seen else None)

    def start(self, name: PeerId) -> Node:
        self._lives[name] += 1
        self.dead.pop(name, None)
        node = self.nodes[name] = Node(name, self, self._lives[name])
        self.running[name] = asyncio.create_task(node.dispatcher_.run(), name=name)
        return node

    def kill(self, name: PeerId) -> None:
        self.dead[name] = asyncio.get_running_loop().time()
        self.nodes[name].worker.is_up = False
        self.nodes[name].stop()
        self.running[name].cancel()

    async def merging(self) -> None:
        while True:
            await asyncio.sleep(0.1)
            steps = sorted(n.steps for name, n in self.nodes.items() if name not in self.dead)
            if steps and steps[len(steps) // 2] >= INNER_STEPS:
                self.version += 1
                self.merged_at.append(asyncio.get_running_loop().time())
                for node in self.nodes.values():
                    node.version, node.steps = self.version, 0
                    node.worker.install(self.version)

    async def until_version(self, version: int, timeout_s: float = 600.0) -> None:
        async with asyncio.timeout(timeout_s):
            while self.version < version:
                for running in self.running.values():
                    if running.done() and not running.cancelled():
                        running.result()
                await asyncio.sleep(0.1)

    async def until_all_have_shares(self) -> None:
        async with asyncio.timeout(60):
            while not all(node.learnt for node in self.nodes.values()):  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    def learnt(self, step: int) -> list[int]:
        """Trajectories of that step that reached a learner, of each life."""
        return sorted(
            trajectory
            for node in self.nodes.values()
            for of, trajectories in node.learnt
            if of == step
            for trajectory in trajectories
        )

    def turns_played(self, step: int) -> Counter[TurnId]:
        played: Counter[TurnId] = Counter()
        for node in self.nodes.values():
            played += Counter({t: n for t, n in node.worker.played.items() if t.step == step})
        return played


@asynccontextmanager
async def swarm(world: World) -> AsyncIterator[World]:
    for name in world.names:
        world.start(name)
    merging = asyncio.create_task(world.merging())
    try:
        yield world
    finally:
        tasks = [merging, *world.running.values()]
        for task in tasks:
            task.cancel()
        for node in world.nodes.values():
            node.stop()
        await asyncio.wait(tasks)
