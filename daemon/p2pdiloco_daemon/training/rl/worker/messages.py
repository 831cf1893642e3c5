"""Messages between the daemon (`worker`) and its rollout worker (`loop`).

`Submit` asks for a completion for the OpenAI API. In an RL run, `Play` generates one turn of a
trajectory, and `Evaluate` plays the held-out tasks. The version of a policy is the number of merges
in its weights. A reply carries the `id` of its command.

Weights travel in shared memory, one float32 vector per fragment. Numeric arrays travel as bytes, in
this machine's order.
"""

from dataclasses import dataclass

from p2pdiloco_daemon.training.learner.messages import UNLIMITED

# Commands, from the daemon to the worker.


@dataclass(frozen=True, slots=True)
class Start:
    """The first message, and the only one before `Ready`."""

    spec: str
    """The run spec as JSON."""
    device: str
    threads: int
    rows_max: int
    """The most sequences that the engine generates at once."""
    waiting_max: int
    """The most requests that may wait in the engine's queue."""
    backend: str
    """One of `training.rollout_backends.BACKENDS`."""
    directory: str = ""
    """The node's directory, which holds the run's files."""
    preferences: str = "{}"
    """A `p2pdiloco.models.memory.fit.Preferences` as JSON."""
    budget_bytes: int = UNLIMITED
    """The host memory that the node's limit leaves for worker and learner."""


@dataclass(frozen=True, slots=True)
class Submit:
    """Requests a completion; answered by `Echoed` and `Progressed`, and at last by `Finished` or
    `RequestRefused`."""

    id: int = 0
    prompt: str = ""
    """Empty if `prompt_tokens` or `chat` are given."""
    prompt_tokens: bytes = b""
    """int32."""
    trajectory: str = ""
    """A name that, together with `seed`, selects the random numbers of the sampling."""
    num_tokens_max: int = 16
    seed: int = 0
    temperature: float = 1.0
    top_k: int = 0
    """0 for all."""
    top_p: float = 1.0
    stops: str = "[]"
    """JSON list of texts: the first that the answer contains ends it, and is not part of it."""
    chat: str = ""
    """JSON: `messages`, `tools`, the function that is `forced` ("" for any, or null), and
    optionally the template's `arguments`."""
    fits: bool = False
    """Whether `num_tokens_max` is lowered to what the context has room for."""
    spells_tokens: bool = False
    """Whether the text of each token is sent too, as a response with log-probabilities needs."""
    num_alternatives: int = 0
    """How many of the likeliest tokens are reported beside each token."""
    echoes: bool = False
    """Whether the prompt is sent back, with the likelihoods of its tokens."""
    schema: str = ""
    """The JSON schema that the answer must satisfy, if any."""

    @property
    def num_bytes(self) -> int:
        """The size of its fields of variable length."""
        texts = (self.prompt, self.trajectory, self.stops, self.chat, self.schema)
        return len(self.prompt_tokens) + sum(len(text.encode()) for text in texts)


@dataclass(frozen=True, slots=True)
class Play:
    """A turn of a trajectory; answered by `TurnPlayed` or `RequestRefused`."""

    id: int
    """Shares one sequence with the ids of `Submit` and `Evaluate`."""
    step: int
    trajectory: int
    turn: int
    history: bytes
    """A packed episode so far, or empty before the first turn."""


@dataclass(frozen=True, slots=True)
class DraftFrom:
    """Offers the answers of a peer's episode to the drafter. It has no reply."""

    episode: bytes
    """A packed episode whose shape has been checked."""


@dataclass(frozen=True, slots=True)
class Evaluate:
    """Requests the held-out reward of some weights; answered by `Evaluated` or `RequestRefused`.

    The weights are in the `outgoing` vectors, which a worker has no other use for.
    """

    id: int


@dataclass(frozen=True, slots=True)
class Cancel:
    """Cancels a request. A response may already be in flight."""

    id: int


@dataclass(frozen=True, slots=True)
class InstallWeights:
    """The shared vectors hold a policy. The daemon does not write them until `Installed`."""

    version: int


@dataclass(frozen=True, slots=True)
class Stop:
    """Asks the worker to end."""


Command = Start | Submit | Play | DraftFrom | Evaluate | Cancel | InstallWeights | Stop


# Events, from the worker to the daemon.


@dataclass(frozen=True, slots=True)
class Ready:
    """A worker is up, with no weights yet."""

    device: str
    chats: bool = False
    """Whether the model has a chat template."""
    plan: str = ""
    """A description of the worker's precision and cache, for the log."""
    length_max: int = 0
    """The most tokens of a prompt and its answer."""
    decoding: str = "null"
    """JSON: the fields of the `Decoding` that the run's export asks for, or null."""


@dataclass(frozen=True, slots=True)
class Progressed:
    """New tokens of a completion. Text is held back at a partial character or stop string."""

    id: int
    text: str
    tokens: bytes
    """int32."""
    logprobs: bytes
    """float32."""
    versions: bytes
    """The policy version of each token: int64."""
    token_texts: str = "[]"
    """JSON list, if the request `spells_tokens`."""
    alternatives: str = "[]"
    """JSON list beside `token_texts`: the text and log-probability of each likeliest token."""


@dataclass(frozen=True, slots=True)
class Echoed:
    """The next tokens of a prompt that is sent back."""

    id: int
    text: str
    entries: str
    """JSON list: each token's text, log-probability (null for the first) and alternatives."""


@dataclass(frozen=True, slots=True)
class Finished:
    id: int
    reason: str
    """"stop" or "length"."""
    prompt_tokens: int
    calls: str = "[]"
    """JSON list of the functions that it calls, each with `name` and `arguments`."""


@dataclass(frozen=True, slots=True)
class TurnPlayed:
    """A turn is generated, and the environment has acted on it."""

    id: int
    turn: int
    """The next turn, or the last one if the trajectory has ended."""
    has_ended: bool
    num_tokens: int
    """The trajectory's length."""
    num_reused: int
    """Prompt tokens that came from the cache."""
    episode: bytes
    """The packed episode so far."""
    failure: str = ""
    """Why the trajectory has failed, if it has."""


@dataclass(frozen=True, slots=True)
class Noted:
    """A warning for the node's log. An empty one only shows that the worker is not hung."""

    text: str


@dataclass(frozen=True, slots=True)
class Evaluating:
    """The held-out tasks that have been played so far."""

    num_done: int
    num_tasks: int


@dataclass(frozen=True, slots=True)
class Evaluated:
    id: int
    reward: float
    """The mean reward."""
    num_tasks: int
    precision: str
    seconds: float
    """The time that the worker has spent on the tasks, or 0 if it knew the result."""


@dataclass(frozen=True, slots=True)
class RequestRefused:
    id: int
    reason: str
    is_busy: bool
    """Whether the request may be retried later."""


@dataclass(frozen=True, slots=True)
class Installed:
    """The policy has changed, between two steps."""

    version: int
    seconds: float


@dataclass(frozen=True, slots=True)
class EngineLoad:
    """The engine's utilization. Counters run from the start of the worker."""

    running: int
    waiting: int
    cache_share: float
    """The fraction of the KV cache that is in use."""
    version: int
    tokens: int
    """Generated tokens."""
    drafted: int
    """Tokens that speculative decoding has proposed."""
    held: int
    """Those of the drafted tokens that were accepted."""
    busy_s: float
    """Time spent in steps."""


@dataclass(frozen=True, slots=True)
class Speeds:
    """The fields of `turns.Load`, measured on this policy or an earlier one."""

    num_rows: int
    cache_tokens: int
    prefill_tokens_per_s: float
    batches: bytes
    """The measured batch sizes: int32."""
    token_s: bytes
    """The seconds per token and sequence at each batch size: float32."""
    row_tokens: int = 0


Message = (
    Ready
    | Progressed
    | Echoed
    | Finished
    | TurnPlayed
    | Noted
    | Evaluating
    | Evaluated
    | RequestRefused
    | Installed
    | EngineLoad
    | Speeds
)
