"""The vLLM backend: vLLM computes logits and drafts, and our rule picks the tokens.

An extra: `[vllm]`. vLLM's sampler knows nothing of noise by (seed, trajectory, position), which
replays need. So it is left nothing to choose: in each row of logits, the token of the rule
(sampling.py) is made the largest, and the sampler is greedy. It then accepts a draft token exactly
where the rule gives it, as `engine` does.

vLLM holds the only copy of the weights, compiles its graphs, and computes replays too. An exact
backend differs: it is eager and in float32, and keeps `model` for the tie-breaker (verify.py).

New weights interrupt what runs: it is withdrawn, and submitted anew as far as it has come. A model
that vLLM computes otherwise than transformers is refused at once.

Shapes: T tokens, N rows of logits, E width, V vocabulary.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, count
from typing import Any

import torch
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.errors import UserError
from p2pdiloco.models.presets import has_adapter
from p2pdiloco.rollout.costs import CostTable
from p2pdiloco.rollout.engine import CALIBRATION_TOKENS, Limits
from p2pdiloco.rollout.model_check import rounding_of
from p2pdiloco.rollout.pace import Pace
from p2pdiloco.rollout.packed import num_positions
from p2pdiloco.rollout.policy import overwrite, require_answerable, require_own
from p2pdiloco.rollout.request import Finish, Progress, Request, Running, Token
from p2pdiloco.rollout.sampling import Choice, Sampling, decide
from p2pdiloco.rollout.scheduler import require_place, too_long
from p2pdiloco.rollout.verify import (
    SAFETY,
    NoTieBreaker,
    Position,
    TieBreaker,
    logits_in_chunks,
    plain_logits,
    settle,
)
from p2pdiloco.rollout.vllm_runner import Runner, Scheduled

ERROR_MAX = 5e-3
"""Float32 rounds a logit by far less. With more, the tie-breaker would take most of the time."""
_PROBED = 32
"""The tokens whose logits are compared with those of transformers."""
_LENGTH_MIN = 128
"""vLLM must take the probes, however short the run's sequences are."""
_TRIALS = 3
"""Steps that are timed; the fastest counts."""


@dataclass(slots=True)
class _Replay:
    """Collects the head's input for a known sequence."""

    name: str
    parts: list[Tensor] = field(default_factory=list)
    """[T, E] of each step."""
    is_done: bool = False


class VllmEngine:
    """`backend.Backend` over vLLM. One call at a time; all state is in here and in vLLM."""

    def __init__(
        self,
        model: PreTrainedModel,
        limits: Limits,
        clock: Callable[[], float],
        *,
        length_max: int,
        version: int = 0,
        is_exact: bool = True,
        device: str | None = None,
        dtype: torch.dtype | None = None,
    ) -> None:
        """Takes the model over. No sequence may grow beyond `length_max` tokens. Unless it
        `is_exact`, the model may be on the CPU while vLLM computes on `device`, in `dtype` or in
        the type of its choice.

        Raises UserError if vLLM computes on another kind of device, or does not compute this model.
        """
        if is_exact and has_adapter(model):
            raise UserError(
                "vLLM computes adapters in 16 bits, which a run with exact verification does not"
                " allow; choose the backend torch"
            )
        self.model = model.eval().requires_grad_(False)
        self.version = version
        self.busy_s = 0.0
        self.num_drafted = self.num_held = 0
        self.costs = CostTable(widths=(1,))
        self.pace = Pace(self.costs)
        self._is_exact = is_exact
        self._length_max = min(length_max, num_positions(model))
        self._limits = limits
        self._clock = clock
        self._waiting: deque[Running] = deque()
        self._running: dict[str, Running] = {}
        """Keyed by vLLM's request id, which changes with each resubmission."""
        self._choices: dict[str, list[Choice]] = {}
        """The tokens of the current step."""
        self._num_computed = self._num_prefilled = 0
        """The tokens that the current step computes, and those of prompts among them."""
        self._names = map(str, count())
        self._unreported: list[Progress] = []
        self._replay: _Replay | None = None
        where, dtype = torch.device(device or model.device), torch.float32 if is_exact else dtype
        length = min(max(length_max, _LENGTH_MIN), num_positions(model))
        self._runner = Runner(model, limits, length, where, dtype, compiles=not is_exact)
        self._runner.intercept(self._look)
        self._vllm = self._runner.engine
        self.dtype = self._runner.dtype
        self._load(dict(model.named_parameters()))
        self.referee = (TieBreaker if is_exact else NoTieBreaker)(model, self._own_logits)
        self._require_same()
        for name, parameter in () if is_exact else model.named_parameters():
            if ".lora_" not in name:
                parameter.data = parameter.new_empty(0)

    @property
    def has_work(self) -> bool:
        return bool(self._waiting or self._running or self._unreported)

    @property
    def num_running(self) -> int:
        """Requests submitted to vLLM, where some may wait for cache."""
        return len(self._running)

    @property
    def num_waiting(self) -> int:
        return len(self._waiting)

    @property
    def cache_tokens(self) -> int:
        cache = self._vllm.vllm_config.cache_config
        num_slots: int = (cache.num_gpu_blocks - 1) * cache.block_size  # one block is no one's
        return num_slots

    @property
    def cache_share(self) -> float:
        """The fraction that running sequences use. vLLM evicts other prefixes on demand."""
        num_tokens = sum(len(running.tokens) for running in self._running.values())
        return min(1.0, num_tokens / self.cache_tokens)

    @property
    def prefix_tokens(self) -> int:
        """The whole cache, since a running sequence shares the blocks of its prefix."""
        return self.cache_tokens

    def num_rows_of(self, length_max: int) -> int:
        block: int = self._vllm.vllm_config.cache_config.block_size
        return min(
            self._limits.num_rows_max, self.cache_tokens // (-(-length_max // block) * block)
        )

    def submit(self, request: Request) -> None:
        require_answerable(self.model, request)
        if request.length_max > min(self.cache_tokens, self._length_max):
            raise too_long(request, min(self.cache_tokens, self._length_max))
        require_place(request, self._waiting, self._running.values(), self._limits.num_waiting_max)
        self._waiting.append(Running.of(request))

    def cancel(self, request_id: str) -> None:
        for running in chain(self._waiting, self._running.values()):
            if running.request.id == request_id:
                break
        else:
            return
        if running in self._waiting:
            self._waiting.remove(running)
        else:
            [name] = [name for name, known in self._running.items() if known is running]
            self._vllm.abort_request([name])
            del self._running[name]
        self._unreported.append(Progress(request_id, (), Finish.CANCELLED))

    def swap(self, weights: Mapping[str, Tensor], version: int) -> None:
        """Overwrites the weights in place. Running requests recompute their keys and values."""
        require_own(self.model, weights)
        if self._is_exact or has_adapter(self.model):
            overwrite(self.model, weights)
        self.version = version
        interrupted, self._running = self._running, {}
        self._vllm.abort_request(list(interrupted))
        self._load(weights)
        self.referee.probe()
        for running in interrupted.values():
            self._hand_over(running)

    def step(self) -> list[Progress]:
        while self._waiting and len(self._running) < self._limits.num_rows_max:
            self._hand_over(self._waiting.popleft())
        if self._running:
            self._pass()
        progress, self._unreported = self._unreported, []
        return progress

    def logits(
        self, tokens: Sequence[int], places: Sequence[int], chunk_size: int
    ) -> Iterator[Tensor]:
        if self._is_exact:
            return logits_in_chunks(self.model, tokens, places, chunk_size)
        hidden_NE = self._hidden(tokens)[list(places)]
        return map(self._runner.head, torch.split(hidden_NE, chunk_size))

    def shrink(self) -> None:
        raise UserError(
            "vLLM ran out of memory, and cannot give up part of its cache; close other programs"
        )

    def learn(self, tokens: Sequence[int]) -> None:
        self._runner.learn(next(self._names), tokens)

    def calibrate(self) -> None:
        """Times steps of many sizes. The engine must be idle."""
        assert not self.has_work, "calibrate an idle engine"
        num_rows_max = min(self._limits.num_rows_max, self.num_rows_of(self._length_max))
        batches = [1 << power for power in range(max(1, num_rows_max).bit_length())]
        self.costs.measure(batches, self._decode_seconds)
        num_tokens = min(CALIBRATION_TOKENS, self._length_max - 1)
        started = self._clock()
        self._time_steps([self._trial(0, num_tokens, 1)])
        self.pace.prefilled(num_tokens, self._clock() - started)
        self._vllm.reset_prefix_cache()

    # ------------------------------------------------------------------ what vLLM is told

    def _hand_over(self, running: Running) -> None:
        name = next(self._names)
        self._runner.ask(name, running.tokens, running.num_left, running.request.stop_tokens)
        self._running[name] = running

    def _load(self, weights: Mapping[str, Tensor]) -> None:
        """Gives vLLM the weights, or the model's adapter, and invalidates its cache."""
        if has_adapter(self.model):
            self._runner.load_adapter(self.model)
        else:
            first = {parameter: name for name, parameter in self.model.named_parameters()}
            named = self.model.named_parameters(remove_duplicate=False)
            self._runner.load_weights({name: weights[first[each]].detach() for name, each in named})
        assert self._vllm.reset_prefix_cache(), "nothing is running"

    # ------------------------------------------------------------------ what it answers

    @torch.inference_mode()
    def _pass(self) -> None:
        started = self._clock()
        self._choices, self._num_computed, self._num_prefilled = {}, 0, 0
        num_committed = 0
        for output in self._vllm.step():
            if self._replay and output.request_id == self._replay.name:
                self._replay.is_done = True
            else:
                self._unreported.append(self._commit(output))
                num_committed += len(self._unreported[-1].tokens)
        if not self._replay:
            self._observe(num_committed, self._clock() - started)

    def _look(self, step: Sequence[Scheduled], logits_NV: Tensor) -> None:
        """Picks the tokens, in the middle of a step."""
        ready: list[Scheduled] = []
        for part in step:
            num_known = len(part.hidden_TE) - len(part.draft)
            self._num_computed += len(part.hidden_TE)
            self._num_prefilled += num_known if num_known > 1 else 0
            if self._replay and part.name == self._replay.name:
                if not part.start:  # also after vLLM has preempted it
                    self._replay.parts.clear()
                self._replay.parts.append(part.hidden_TE.clone())
            elif part.start + num_known == len(self._running[part.name].tokens):
                ready.append(part)
        places = {
            row: Position.after(self._running[part.name], part.draft[: row - part.rows.start])
            for part in ready
            for row in part.rows
        }
        if not places:
            return
        samplings = [place.sampling for place in places.values()]
        keys = [place.key for place in places.values()]
        choices = decide(logits_NV[list(places)], samplings, keys, self.referee.margin)
        by_row, tokens = dict(zip(places, choices, strict=True)), dict[int, int]()
        for part in ready:
            settled = self._choices[part.name] = self._settled(part, by_row, places, logits_NV)
            tokens |= {row: choice.token for row, choice in zip(part.rows, settled, strict=False)}
        logits_NV[list(tokens), list(tokens.values())] = torch.finfo(logits_NV.dtype).max

    def _settled(
        self,
        part: Scheduled,
        choices: Mapping[int, Choice],
        places: Mapping[int, Position],
        logits_NV: Tensor,
    ) -> list[Choice]:
        def verdict(index: int) -> Choice:
            return self.referee.verdict(places[part.rows[index]], logits_NV[part.rows[index]])

        settled = settle(part.draft, [choices[row] for row in part.rows], verdict)
        self.num_drafted += len(part.draft)
        self.num_held += len(settled) - 1
        return settled

    def _commit(self, output: Any) -> Progress:
        name, [completion] = output.request_id, output.outputs
        running, choices = self._running[name], self._choices[name][: len(completion.token_ids)]
        tokens = [choice.token for choice in choices]
        assert list(completion.token_ids) == tokens, "vLLM took another token than the rule's"
        if len(running.tokens) == len(running.request.prompt):
            running.num_reused = output.num_cached_tokens or 0
        finish = running.commit(tokens)
        if finish is not None:
            del self._running[name]
        new = tuple(Token(choice.token, choice.logprob, self.version) for choice in choices)
        return Progress(running.request.id, new, finish, running.num_reused)

    def _hidden(self, tokens: Sequence[int]) -> Tensor:
        """The head's input [T, E] for a sequence. Running requests go on meanwhile."""
        replay = _Replay(next(self._names))
        self._runner.ask(replay.name, tokens, 1, reuses=False)
        self._replay = replay
        while not replay.is_done:
            self._pass()
        self._replay = None
        return torch.cat(replay.parts)[: len(tokens)]

    def _own_logits(self, tokens: Sequence[int]) -> Tensor:
        return self._runner.head(self._hidden(tokens))

    def _require_same(self) -> None:
        error, allowed = self.referee.margin / SAFETY, ERROR_MAX
        if not self._is_exact:
            vocabulary: int = self.model.config.get_text_config().vocab_size
            tokens = [i * 7919 % vocabulary for i in range(min(_PROBED, self._length_max - 1))]
            wanted_TV = plain_logits(self.model, tokens).float().cpu()
            error = (wanted_TV - self._own_logits(tokens).cpu()).abs().max().item()
            allowed = max(rounding_of(wanted_TV, each) for each in (self.dtype, self.model.dtype))
        if not error <= allowed:
            raise UserError(
                f"vLLM does not compute this {type(self.model).__name__} as transformers does:"
                f" logits differ by {error:.2g}; choose the backend torch"
            )

    # ------------------------------------------------------------------ how long it takes

    def _observe(self, num_committed: int, seconds: float) -> None:
        self.busy_s += seconds
        if self._num_prefilled == self._num_computed > 0:
            self.pace.prefilled(self._num_prefilled, seconds)
        elif num_committed and not self._num_prefilled:
            batch = len(self._choices)
            self.pace.decoded(batch, num_committed, seconds)
            if self._num_computed == batch:
                self.costs.observe(batch, batch, seconds)

    def _decode_seconds(self, batch: int, _width: int) -> float:
        """Times a step that decodes `batch` sequences."""
        num_tokens = min(_TRIALS + 1, self._length_max - 1)
        return min(self._time_steps([self._trial(i, 1, num_tokens) for i in range(batch)]))

    def _trial(self, index: int, num_prompt: int, num_tokens_max: int) -> Request:
        return Request(
            id=f"trial {index}",
            trajectory="",
            prompt=(0,) * num_prompt,
            num_tokens_max=num_tokens_max,
            sampling=Sampling(),
        )

    def _time_steps(self, wanted: Sequence[Request]) -> list[float]:
        """Times the steps in which all these requests run."""
        for request in wanted:
            self._hand_over(Running.of(request))
        seconds = []
        while self._running:
            started = self._clock()
            num_served = len(self.step())
            if num_served == len(wanted):
                seconds.append(self._clock() - started)
        return seconds
