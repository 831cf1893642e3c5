"""The engine for models that the built-in one cannot compute, on transformers' own cache.

It samples by the same rule (sampling.py), but has no drafts and no prefix cache.

A step is one pass. It computes either a chunk of one prompt, or the next token of all sequences
that are decoding. The two kinds of pass take turns. A finished prompt joins the decoding batch
(padded_batch.py), together with the waiting requests that have the same prompt.

A sequence reserves memory for only a *slice* of its answer at a time, which is at most
`Request.slice_tokens` long. After each slice, it may have to make room for a waiting request.

Shapes: R sequences, N positions that need logits, V vocabulary.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.models.hardware.accelerators import synchronize
from p2pdiloco.rollout.backend import Allowance, overwrite_weights, require_answerable
from p2pdiloco.rollout.costs import CostTable, Pace, timed_batches
from p2pdiloco.rollout.engine import CALIBRATION_TOKENS, Limits
from p2pdiloco.rollout.packed import num_positions
from p2pdiloco.rollout.padded_batch import PaddedBatch, measure_row, proven_abilities
from p2pdiloco.rollout.request import (
    Finish,
    Progress,
    Request,
    Running,
    Token,
    reported_tokens,
    score_prompt,
)
from p2pdiloco.rollout.sampling import Sampling, decide
from p2pdiloco.rollout.scheduler import require_place, too_long


class FallbackEngine:
    """A `backend.Backend` that calls the model's own forward pass. It is not thread-safe."""

    takes_constraints = True
    prefix_tokens = 1 << 40
    """This engine keeps no prefixes, but reports the largest capacity that a worker may. A small
    one would make the dispatcher hold back trajectories, to spare a cache that does not exist."""
    num_drafted = 0
    num_held = 0

    def __init__(
        self,
        model: PreTrainedModel,
        limits: Limits,
        clock: Callable[[], float],
        *,
        cause: str,
        version: int = 0,
        recomputes: bool = True,
    ) -> None:
        """Tests the model, and raises `UnsupportedModelError` if it would be decoded wrongly.

        `cause` says why the built-in engine cannot compute the model. The other arguments are those
        of `Engine`.
        """
        self.model = model.eval()
        self.dtype: torch.dtype = model.dtype
        self.abilities = proven_abilities(model)
        self.row_size = measure_row(model)
        self.version = version
        self.busy_s = 0.0
        self._costs = CostTable(widths=(1,))
        self.pace = Pace(self._costs)
        self._cause = cause
        self._limits = limits
        self._clock = clock
        self._recomputes = recomputes
        num_rows = limits.num_rows_max if self.abilities.batches else 1
        self._allowance = Allowance(limits.cache_bytes, num_rows, limits.chunk_tokens)
        self._waiting: deque[Running] = deque()
        self._running: list[Running] = []
        self._prefill_batch = PaddedBatch(model)
        self._prefilling: Running | None = None
        """The running sequence that `_prefill_batch` holds."""
        self._decode_batch = PaddedBatch(model)
        self._rows: list[Running] = []
        """The sequence in each row of `_decode_batch`. It may have stopped since the last step."""
        self._has_just_prefilled = False
        self._progress: list[Progress] = []
        """What the next step returns. Nothing is lost if a step runs out of memory."""

    @property
    def explanation(self) -> str:
        """A sentence that says why this engine is used, and what it lacks."""
        lacks = "drafts or a prefix cache"
        if not self.abilities.batches:
            lacks = f"batches, {lacks}"
        return (
            f"this {type(self.model).__name__} generates with transformers' own cache, without "
            f"{lacks}, because the built-in engine cannot compute it: {self._cause}"
        )

    @property
    def has_work(self) -> bool:
        return bool(self._waiting or self._running or self._progress)

    @property
    def num_running(self) -> int:
        return len(self._running)

    @property
    def num_waiting(self) -> int:
        return len(self._waiting)

    @property
    def cache_tokens(self) -> int:
        growing_bytes = self._limits.cache_bytes - self.row_size.state_bytes
        return max(0, growing_bytes // self.row_size.token_bytes)

    @property
    def length_max(self) -> int:
        return min(num_positions(self.model), self.cache_tokens)

    @property
    def cache_bytes(self) -> int:
        """The memory that the cache takes now."""
        return self._decode_batch.num_bytes + self._prefill_batch.num_bytes

    @property
    def cache_share(self) -> float:
        return min(1.0, self.cache_bytes / max(1, self._limits.cache_bytes))

    def num_rows_of(self, length_max: int) -> int:
        num_fitting = self._allowance.cache_bytes // self.row_size.of(length_max)
        num_rows = min(self._allowance.num_rows, num_fitting)
        # A sequence that runs alone may exceed the allowance.
        return num_rows or (1 if length_max <= self.cache_tokens else 0)

    def submit(self, request: Request) -> None:
        require_answerable(self.model, request)
        if request.length_max > self.cache_tokens:
            raise too_long(request, self.cache_tokens)
        require_place(request, self._waiting, self._running, self._limits.num_waiting_max)
        self._waiting.append(Running.of(request))

    def cancel(self, request_id: str) -> None:
        """Cancels a request. The next step reports that, and frees its memory."""
        for sequences in (self._waiting, self._running):
            for running in [each for each in sequences if each.request.id == request_id]:
                sequences.remove(running)
                self._progress.append(Progress(request_id, (), Finish.CANCELLED))

    def swap(self, weights: Mapping[str, Tensor], version: int) -> None:
        overwrite_weights(self.model, weights)
        self.version = version
        if self._recomputes:
            self._preempt()
        for running in self._running:
            running.is_stale = True
        self._allowance.undo_halving()

    def learn(self, tokens: Sequence[int]) -> None:
        """Does nothing, since this engine does not draft."""

    def limit_cache(self, num_bytes: int) -> None:
        self._allowance.limit_cache(num_bytes)
        # Cancelled sequences hold their memory until the next step.
        if not self._has_room() or self.cache_bytes > self._allowance.cache_bytes:
            self._preempt()

    def shrink(self) -> None:
        self._allowance.halve(self.model.device)
        self._preempt()

    @torch.inference_mode()
    def calibrate(self) -> None:
        """Times a chunk of a prompt, and then decoding steps of copies of it."""
        assert not self.has_work, "calibrate an idle engine"
        started = self._clock()
        # The other half of the positions is left for the decoding steps.
        length = max(1, min(CALIBRATION_TOKENS, self._allowance.chunk_tokens, self.length_max // 2))
        batch = PaddedBatch(self.model)
        decide(batch.advance([[0] * length])[:, 0], [Sampling()], [0])
        self.pace.prefilled(length, self._clock() - started)

        def time_step(num_rows: int, _width: int) -> float:
            batch.select([0] * num_rows)
            step_started = self._clock()
            logits_RV = batch.advance([[0]] * num_rows)[:, 0]
            decide(logits_RV, [Sampling()] * num_rows, [0] * num_rows)
            return self._clock() - step_started

        self._costs.measure(timed_batches(max(1, self.num_rows_of(2 * length))), time_step)
        self.busy_s += self._clock() - started

    @torch.inference_mode()
    def step(self) -> list[Progress]:
        started = self._clock()
        self._free_stopped()
        if self._prefilling is None and self._waiting and self._has_room(self._waiting[0]):
            self._prefilling = self._admit(self._waiting[0])
        is_decoding_due = bool(self._rows) and self._has_just_prefilled
        if self._prefilling is not None and not is_decoding_due:
            num_tokens = self._prefill(self._prefilling)
            synchronize(self.model.device)  # An unfinished prompt has no logits to wait for.
            self.pace.prefilled(num_tokens, self._clock() - started)
            self._has_just_prefilled = True
        elif self._rows:
            self._decode()
            seconds = self._clock() - started
            self.pace.decoded(len(self._rows), len(self._rows), seconds)
            self._costs.observe(len(self._rows), len(self._rows), seconds)
            self._has_just_prefilled = False
        self._renew_slices()
        self._free_stopped()
        self.busy_s += self._clock() - started
        progress = self._progress
        self._progress = []
        return progress

    def _has_room(self, *newcomers: Running) -> bool:
        """Returns whether these and the running sequences fit, if all are as long as the longest.

        A newcomer may also be a running sequence that needs its next slice.
        """
        lengths = {running: running.length_reserved for running in self._running}
        lengths |= {running: running.length_wanted for running in newcomers}
        return not lengths or len(lengths) <= self.num_rows_of(max(lengths.values()))

    def _admit(self, running: Running) -> Running:
        self._waiting.remove(running)
        self._running.append(running)
        running.length_reserved = running.length_wanted
        running.num_held = 0
        running.is_stale = False
        return running

    def _prefill(self, running: Running) -> int:
        """Computes the next chunk of a prompt, and returns its length."""
        chunk = running.tokens[running.num_held :][: self._chunk_tokens(running)]
        end = running.num_held + len(chunk)
        is_last_chunk = end == len(running.tokens)
        # The last position's logits choose the first new token. Earlier ones may score the prompt.
        num_sampled = 1 if is_last_chunk else 0
        num_scored = running.num_to_score(end - num_sampled)
        [logits_NV] = self._prefill_batch.advance([chunk], max(1, num_scored + num_sampled))
        running.num_held = end
        if num_scored:
            scored = score_prompt(running, logits_NV[:num_scored], self.version)
            self._progress.append(running.commit_scores(scored))
        if is_last_chunk:
            self._begin_decoding(running, logits_NV[-1])
        return len(chunk)

    def _chunk_tokens(self, running: Running) -> int:
        if self.abilities.chunks:
            return self._allowance.chunk_tokens
        # This model cannot continue a sequence by several tokens. It takes a prompt in one pass, or
        # token by token if that has begun or is scored, which needs the logits of every token.
        return 1 if running.is_scoring or running.num_held else running.num_pending

    def _begin_decoding(self, first: Running, logits_V: Tensor) -> None:
        """Moves a prefilled prompt into the decoding batch, and samples its first token.

        Waiting requests with the same prompt get a copy of its cache, and start too.
        """
        sequences = [first]
        # A prompt that earlier weights have computed in part is not shared.
        candidates = [] if first.is_stale else list(self._waiting)
        for waiting in candidates:
            if waiting.tokens == first.tokens and not waiting.is_scoring:
                if not self._has_room(waiting):
                    break
                sequences.append(self._admit(waiting))
                waiting.num_reused = len(waiting.request.prompt) - 1
        self._prefill_batch.select([0] * len(sequences))
        self._decode_batch.join(self._prefill_batch)
        self._rows += sequences
        self._prefilling = None
        self._sample(sequences, logits_V.repeat(len(sequences), 1))

    def _decode(self) -> None:
        logits_R1V = self._decode_batch.advance([running.tokens[-1:] for running in self._rows])
        self._sample(self._rows, logits_R1V[:, 0])

    def _sample(self, sequences: Sequence[Running], logits_RV: Tensor) -> None:
        """Appends a token to each sequence."""
        for running, logits_V in zip(sequences, logits_RV, strict=True):
            running.constrain(logits_V)
        samplings = [running.request.sampling for running in sequences]
        choices = decide(logits_RV, samplings, [running.noise_key() for running in sequences])
        for running, choice, logits_V in zip(sequences, choices, logits_RV, strict=True):
            self._commit(
                running, reported_tokens(running.request, [choice], logits_V[None], self.version)
            )

    def _commit(self, running: Running, tokens: Sequence[Token]) -> None:
        running.num_held = len(running.tokens)
        finish = running.commit([token.token for token in tokens])
        new = tuple(tokens[: running.num_pending])
        self._progress.append(Progress(running.request.id, new, finish, running.num_reused))
        if finish is not None:
            self._running.remove(running)

    def _renew_slices(self) -> None:
        """Reserves the next slice for each sequence that has used up its reservation.

        If memory is short for it or for a waiting request, it goes to the end of the queue instead.
        """
        for running in list(self._running):
            if running.num_left and len(running.tokens) == running.length_reserved:
                if self._has_room(running, *list(self._waiting)[:1]):
                    running.length_reserved = running.length_wanted
                else:
                    self._running.remove(running)
                    self._waiting.append(running)

    def _free_stopped(self) -> None:
        """Frees the memory of the sequences that are no longer running."""
        if self._prefilling not in self._running:
            self._prefilling = None
            self._prefill_batch.clear()
        kept = [row for row, running in enumerate(self._rows) if running in self._running]
        self._decode_batch.select(kept)
        self._rows = [self._rows[row] for row in kept]

    def _preempt(self) -> None:
        """Empties the cache. The running sequences wait again, first in line."""
        self._waiting.extendleft(reversed(self._running))
        self._running.clear()
        self._free_stopped()
