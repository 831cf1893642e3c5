"""Episodes: a trajectory's tokens, log-probabilities and policy versions.

The wire format is a msgpack map with little-endian arrays. This module validates the format, and
`checks.py` the limits of the run.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated

import msgpack
import numpy as np
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import OMITTED_IF_EMPTY, sentence
from p2pdiloco.tasks.rl.environments import REWARD_MAX, SCORES_MAX

EPISODE_TOKENS_MAX = 1 << 17
"""The longest episode. It exceeds the context of any model that volunteers run, and bounds what a
peer can make us allocate."""
ANSWERS_MAX = 1024
"""The most turns in an episode."""
EPISODE_BYTES_MAX = 16 * EPISODE_TOKENS_MAX
"""The largest packed episode: 4 bytes per token, 8 more per generated token, and room for the other
fields."""


@dataclass(frozen=True, slots=True)
class Answer:
    """One turn of the policy. Its tokens are those of the episode from `start` to `end`."""

    start: int
    logprobs: tuple[float, ...]
    """The log-probability of each token when it was sampled (rollout/sampling.py)."""
    versions: tuple[int, ...]
    """The policy version of each token."""

    @property
    def end(self) -> int:
        return self.start + len(self.logprobs)


@dataclass(frozen=True, slots=True, kw_only=True)
class Episode:
    """A complete or partial trajectory. Only the tokens of its answers are trained on."""

    step: int
    trajectory: int
    tokens: tuple[int, ...]
    answers: tuple[Answer, ...]
    reward: float
    is_cut: bool = False
    """Whether a limit ended the trajectory before the environment did."""
    has_failed: bool = False
    """Whether the environment gave no result. The reward is then 0, and counts nowhere."""
    scores: tuple[float | None, ...] = ()
    """The score from each reward function, which is only shown."""

    @property
    def num_generated(self) -> int:
        return sum(len(answer.logprobs) for answer in self.answers)

    @property
    def oldest_version(self) -> int:
        """The oldest policy version among its tokens."""
        return min(version for answer in self.answers for version in answer.versions)

    def chosen(self) -> Iterator[tuple[int, float, int]]:
        """Yields the position, log-probability and policy version of each generated token."""
        for answer in self.answers:
            positions = range(answer.start, answer.end)
            yield from zip(positions, answer.logprobs, answer.versions, strict=True)


_Number = Annotated[int, Field(ge=0, lt=2**53)]
_Reward = Annotated[float, Field(ge=-REWARD_MAX, le=REWARD_MAX)]


class _Wire(BaseModel):
    """An episode on the wire. `starts` and `ends` delimit its answers within the tokens."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)

    step: _Number
    trajectory: _Number
    tokens: bytes = Field(max_length=4 * EPISODE_TOKENS_MAX)
    starts: list[_Number] = Field(min_length=1, max_length=ANSWERS_MAX)
    ends: list[_Number] = Field(min_length=1, max_length=ANSWERS_MAX)
    logprobs: bytes = Field(max_length=4 * EPISODE_TOKENS_MAX)
    versions: bytes = Field(max_length=4 * EPISODE_TOKENS_MAX)
    reward: _Reward
    is_cut: bool
    has_failed: Annotated[bool, OMITTED_IF_EMPTY] = False
    scores: Annotated[list[_Reward | None], Field(max_length=SCORES_MAX), OMITTED_IF_EMPTY] = []


def pack(episode: Episode) -> bytes:
    chosen = list(episode.chosen())
    wire = _Wire(
        step=episode.step,
        trajectory=episode.trajectory,
        tokens=np.array(episode.tokens, "<u4").tobytes(),
        starts=[answer.start for answer in episode.answers],
        ends=[answer.end for answer in episode.answers],
        logprobs=np.array([logprob for _, logprob, _ in chosen], "<f4").tobytes(),
        versions=np.array([version for _, _, version in chosen], "<u4").tobytes(),
        reward=episode.reward,
        is_cut=episode.is_cut,
        has_failed=episode.has_failed,
        scores=list(episode.scores),
    )
    return bytes(msgpack.packb(wire.model_dump()))


def unpack(data: bytes | memoryview) -> Episode:
    """Parses an episode. Raises PeerError unless the data is exactly one well-formed episode.

    Its answers must follow a prompt, be in order, not overlap, lie within the tokens, and have
    finite log-probabilities.
    """
    if len(data) > EPISODE_BYTES_MAX:
        raise PeerError(f"an episode of {len(data)} bytes; at most {EPISODE_BYTES_MAX} are read")
    try:
        wire = _Wire.model_validate(msgpack.unpackb(data))
        return _from_wire(wire)
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(str(part) for part in first["loc"])
        raise PeerError(sentence(f"a malformed episode: {where}: {first['msg']}")) from error
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise PeerError(sentence(f"a malformed episode: {error}")) from error


def _from_wire(wire: _Wire) -> Episode:
    tokens = np.frombuffer(wire.tokens, "<u4").tolist()
    logprobs = np.frombuffer(wire.logprobs, "<f4")
    versions = np.frombuffer(wire.versions, "<u4").tolist()
    spans = list(zip(wire.starts, wire.ends, strict=True))
    edges = [0, *(edge for span in spans for edge in span)]
    in_order = all(start < end for start, end in spans) and edges == sorted(edges)
    has_prompt = edges[1] != 0
    if not in_order or not has_prompt or edges[-1] > len(tokens):
        raise ValueError(f"answers {spans[:3]} of {len(tokens)} tokens")
    num_generated = sum(end - start for start, end in spans)
    if len(logprobs) != num_generated or len(versions) != num_generated:
        raise ValueError(f"{len(logprobs)} log-probabilities of {num_generated} tokens")
    if not np.isfinite(logprobs).all() or (logprobs > 0).any():
        raise ValueError("log-probabilities that are none")
    answers = []
    taken = 0
    for start, end in spans:
        part = slice(taken, taken + end - start)
        taken = part.stop
        answers.append(Answer(start, tuple(logprobs[part].tolist()), tuple(versions[part])))
    return Episode(
        step=wire.step,
        trajectory=wire.trajectory,
        tokens=tuple(tokens),
        answers=tuple(answers),
        reward=wire.reward,
        is_cut=wire.is_cut,
        has_failed=wire.has_failed,
        scores=tuple(wire.scores),
    )
