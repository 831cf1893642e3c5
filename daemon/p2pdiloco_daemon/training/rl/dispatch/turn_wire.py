"""The wire format of turns and load reports: validated msgpack maps.

Peers have few streams, so one websocket (`GET /v1/rollouts/turns`) carries all turns between two
nodes: `Ask` and `Withdraw` one way, `TurnResponse` and `TurnRefusal` the other, in any order. The
client chooses each `id`. Closing the websocket withdraws all turns.
"""

from dataclasses import dataclass
from typing import Annotated, Literal

import msgpack
from pydantic import Field, TypeAdapter, ValidationError

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import Count, Sentence, sentence
from p2pdiloco.tasks.rl.dispatch.turns import Held, Holding, Load, TurnId
from p2pdiloco_daemon.training.rl.worker.interface import (
    Played,
)
from p2pdiloco_daemon.training.rl.worker.trajectories import HISTORY_BYTES_MAX

LOAD_PATH = "/v1/rollouts/load"
TURNS_PATH = "/v1/rollouts/turns"

FRAME_BYTES_MAX = HISTORY_BYTES_MAX + 1024
"""The largest websocket message: one history or episode, and the other fields."""
LOAD_BYTES_MAX = 1 << 20
"""The largest load report. It fits `HELD_MAX` turns of a few hundred bytes."""
HEARTBEAT_S = 20.0
"""The ping interval. A peer that does not answer within half of it is disconnected."""
WRITE_TIMEOUT_S = 30.0
"""The timeout for sending one message."""
CLOSE_TIMEOUT_S = 2.0
"""The timeout for closing the websocket in an orderly way."""
TRAFFIC_KIND = "rollouts"

_Bytes = Annotated[bytes, Field(max_length=HISTORY_BYTES_MAX)]


def held_path(step: int, trajectory: int) -> str:
    return f"/v1/rollouts/held/{step}/{trajectory}"


@dataclass(frozen=True, slots=True)
class Ask:
    """Requests a turn. The history is a packed partial episode, or empty."""

    id: Count
    turn: TurnId
    history: _Bytes
    kind: Literal["ask"] = "ask"


@dataclass(frozen=True, slots=True)
class Withdraw:
    """Cancels a request. Its response may already be in flight."""

    id: Count
    kind: Literal["withdraw"] = "withdraw"


@dataclass(frozen=True, slots=True)
class TurnResponse:
    """The result of a turn; `episode` is packed and unchecked."""

    id: Count
    held: Held
    num_reused: Count
    episode: _Bytes
    kind: Literal["answer"] = "answer"

    @property
    def played(self) -> Played:
        return Played(self.held, self.num_reused, self.episode)


@dataclass(frozen=True, slots=True)
class TurnRefusal:
    """The reason why a turn is not played, now or at all."""

    id: Count
    reason: Sentence
    is_busy: bool
    kind: Literal["refusal"] = "refusal"


@dataclass(frozen=True, slots=True)
class LoadReport:
    """A worker's load, under the policy of this version."""

    version: Count
    load: Load


Request = Ask | Withdraw
Response = TurnResponse | TurnRefusal

REQUEST: TypeAdapter[Request] = TypeAdapter(Annotated[Request, Field(discriminator="kind")])
RESPONSE: TypeAdapter[Response] = TypeAdapter(Annotated[Response, Field(discriminator="kind")])
TURN_RESPONSE = TypeAdapter(TurnResponse)
LOAD_REPORT = TypeAdapter(LoadReport)
_MESSAGE: TypeAdapter[Request | Response | LoadReport] = TypeAdapter(
    Request | Response | LoadReport
)
"""Serializes messages. `asdict` would block the event loop for 0.1 s when a worker holds a whole
step."""


def pack(message: Request | Response | LoadReport) -> bytes:
    return bytes(msgpack.packb(_MESSAGE.dump_python(message), default=_value))


def _value(item: object) -> object:
    assert isinstance(item, Holding)
    return item.value


def unpack[T](form: TypeAdapter[T], data: bytes | bytearray) -> T:
    """Parses a message. Raises PeerError unless the data is exactly one well-formed message."""
    try:
        return form.validate_python(msgpack.unpackb(data))
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(str(part) for part in first["loc"])
        raise PeerError(sentence(f"malformed words of turns: {where}: {first['msg']}")) from error
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise PeerError(f"no words of turns: {type(error).__name__}") from error
