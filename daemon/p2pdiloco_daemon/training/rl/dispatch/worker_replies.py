"""Reads what rollout workers tell the dispatcher: their load, and the results of their turns.

A remote worker is not trusted.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from p2pdiloco.errors import PeerError
from p2pdiloco.spec.rl import ROWS_MAX
from p2pdiloco.tasks.rl.dispatch.turns import Held, Holding, Load, Step, TurnId
from p2pdiloco.tasks.rl.episode_buffer import Grown, grown
from p2pdiloco_daemon.training.rl.worker.interface import Played, Worker, WorkerLoad

LOAD_S = 4.0
"""The timeout of a load request. A silent worker delays the start of a step by this long."""


async def request_load(worker: Worker) -> WorkerLoad:
    """Asks a worker for its load. Raises TimeoutError after `LOAD_S`."""
    async with asyncio.timeout(LOAD_S):
        return await worker.load()


def is_installing(status: WorkerLoad, step: Step) -> bool:
    """Returns whether the worker has the previous step's weights, and so should be ready soon."""
    return status.version == step.number - 1


def checked_load(load: Load, held: Sequence[Held] = ()) -> Load:
    """Caps the rows that a worker claims, and replaces its held turns by the fetched `held`."""
    return replace(load, num_rows=min(load.num_rows, ROWS_MAX), held=tuple(held))


def parse_result(history: bytes, played: Played, turn: TurnId) -> Grown:
    """Unpacks a result. Raises PeerError unless it extends `history` by the finished `turn`."""
    holding = played.held.holding
    if holding not in (Holding.READY, Holding.ENDED):
        raise PeerError(f"asked for {turn}, got one that is {holding.value} still")
    return grown(history, played.episode, turn, is_ended=holding is Holding.ENDED)


def describe_error(error: BaseException) -> str:
    """Returns the error's message, or its type for an error without one, such as a timeout."""
    return str(error) or type(error).__name__
