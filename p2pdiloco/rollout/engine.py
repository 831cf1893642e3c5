"""The built-in rollout engine: continuous batching with speculative decoding.

In each step, `schedule` decides which tokens the model sees, `run` computes their logits, and
`postprocess` commits the tokens that the sampling rule picks. A sequence contributes its pending
tokens, which are a chunk of its prompt or its newest token. The newest token may be followed by
draft tokens. The same pass verifies them, and those that were guessed right are committed without
passes of their own.

The KV cache also keeps prefixes for later requests that begin with them (cache.py). A request may
ask to have its prompt scored, and then gets the log-probabilities of the prompt's own tokens.

Tokens depend only on the weights, prompt, sampling parameters, trajectory and position
(sampling.py). Batching, caching and drafts change them only where rounding decides a near tie.

Shapes: N positions that need logits, V vocabulary.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import count

import torch
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.models.hardware.accelerators import synchronize
from p2pdiloco.models.presets import has_adapter, trained_parameters
from p2pdiloco.rollout.backend import Allowance, overwrite_weights, require_answerable
from p2pdiloco.rollout.cache import Cache
from p2pdiloco.rollout.costs import (
    WIDTHS,
    CostTable,
    Pace,
    Reliability,
    Searching,
    paying_lengths,
    timed_batches,
)
from p2pdiloco.rollout.fused_llama import FusedLlama
from p2pdiloco.rollout.model_check import prepare_and_check
from p2pdiloco.rollout.packed import Segment, in_pass_order, num_positions
from p2pdiloco.rollout.prepacked import Prepacking, prepack, wrap_frozen_layers
from p2pdiloco.rollout.request import (
    Finish,
    Progress,
    Request,
    Running,
    Token,
    reported_tokens,
    score_prompt,
)
from p2pdiloco.rollout.sampling import Choice, Sampling, decide
from p2pdiloco.rollout.scheduler import Scheduler
from p2pdiloco.rollout.suffix import Draft, Drafter

DRAFT_TOKENS_MAX = 32
"""The longest draft. Longer ones are hardly ever accepted whole, and drafting takes time too."""

CALIBRATION_TOKENS = 256
"""The longest context in a calibration step. Real steps at other lengths correct the cost table."""
_CALIBRATION_SLOTS = CALIBRATION_TOKENS + WIDTHS[-1]
_ROW_SLOTS_SMOOTHING = 0.05
"""The weight of a step in the average size of the rows, from which `prefix_tokens` follows. It is
small, so that the dispatcher does not take a brief lull for lasting room in the cache."""
_TIMINGS = 3
"""How often a calibration step is timed. The fastest time counts, because other programs can only
slow a step down."""
_TIMINGS_S_MAX = 0.04
"""A step that takes longer is timed once, since all that time delays the worker's start."""
_NARROW_TOKENS_MAX = 2
"""Up to this many tokens, a 16-bit pass on the CPU bypasses oneDNN.

oneDNN repacks 16-bit weights for each product, so torch's own kernel is then up to twice as fast.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    cache_bytes: int = 1 << 29
    """The size of the KV cache: 11,600 tokens of SmolLM2-135M."""
    num_rows_max: int = 64
    """Sequences that run at once."""
    num_waiting_max: int = 256
    chunk_tokens: int = 256
    """The most prompt tokens in one step. Sequences that are decoding may have to wait for them."""
    prepacked_bytes: int = 1 << 30
    """The memory that `Engine.prepack` may take: enough for SmolLM2-135M."""


@dataclass(frozen=True, slots=True)
class _Work:
    """One sequence's part of a step. `segment` has the tokens that the model processes."""

    running: Running
    segment: Segment
    num_wanted: int
    """The number of the segment's final tokens whose logits are sampled from. It is 0 for an
    unfinished prompt."""
    draft: list[int] = field(default_factory=list)
    """The draft tokens that this step tries, with which the segment ends."""
    guess: Draft = field(default_factory=Draft)
    """All that the drafter has proposed. `draft` is its leading part that is worth trying."""
    num_scored: int = 0
    """The number of tokens just before the wanted ones whose logits score the prompt."""


class Engine:
    """A `backend.Backend` on PyTorch. It takes over the model, and is not thread-safe."""

    takes_constraints = True

    def __init__(
        self,
        model: PreTrainedModel,
        limits: Limits,
        clock: Callable[[], float],
        *,
        drafter: Drafter | None = None,
        reuse: bool = True,
        version: int = 0,
        recomputes: bool = True,
    ) -> None:
        """Prepares the model, or raises UserError if the engine cannot compute it.

        `clock` returns seconds. The duration of steps affects only how much is drafted. Without a
        `drafter`, nothing is drafted. Without `reuse`, each prompt is computed whole. Without
        `recomputes`, running requests keep their keys and values when the weights change.
        """
        # This must come first, since `prepare_and_check` freezes all parameters.
        self._trained = frozenset(trained_parameters(model))
        self._model_pass = prepare_and_check(model)
        self.is_fused = isinstance(self._model_pass, FusedLlama)
        self.model = model
        self.dtype: torch.dtype = model.dtype
        self.costs = CostTable()
        self.pace = Pace(self.costs)
        self.reliability = Reliability()
        self._searching = Searching()
        self.cache = Cache(model, limits.cache_bytes, reuse=reuse)
        self.scheduler = Scheduler(
            self.cache, num_rows_max=limits.num_rows_max, num_waiting_max=limits.num_waiting_max
        )
        self.version = version
        self._limits = limits
        self._recomputes = recomputes
        self._clock = clock
        self._drafter = drafter
        self._cancelled: list[Progress] = []
        self._is_prepacked = False
        self._allowance = Allowance(limits.cache_bytes, limits.num_rows_max, limits.chunk_tokens)
        self._row_slots = 0.0
        """The moving average of the cache slots that rows take."""
        self.busy_s = 0.0
        self.num_drafted = 0
        self.num_held = 0
        """The draft tokens that were accepted. `Running.num_held` counts cached tokens instead."""

    @property
    def has_work(self) -> bool:
        return bool(self.scheduler.waiting or self.scheduler.running or self._cancelled)

    @property
    def num_running(self) -> int:
        return len(self.scheduler.running)

    @property
    def num_waiting(self) -> int:
        return len(self.scheduler.waiting)

    @property
    def cache_tokens(self) -> int:
        return self.cache.num_slots_max

    @property
    def length_max(self) -> int:
        return min(num_positions(self.model), self.cache.length_max)

    @property
    def cache_share(self) -> float:
        """The fraction in use by rows and prefixes."""
        return self.cache.num_slots / max(1, self.cache_tokens)

    @property
    def prefix_tokens(self) -> int:
        """The cache slots that the rows leave for prefixes; at least 1.

        A row holds its own copy of its prefix.
        """
        return max(1, self.cache.num_slots_allowed - round(self._row_slots))

    def num_rows_of(self, length_max: int) -> int:
        return min(self.scheduler.num_rows_max, self.cache.num_rows_of(length_max))

    def submit(self, request: Request) -> None:
        require_answerable(self.model, request)
        self.scheduler.add(request)

    @torch.inference_mode()
    def cancel(self, request_id: str) -> None:
        """Frees the request's memory at once; the next step reports the cancellation."""
        if self.scheduler.remove(request_id):
            if self._drafter is not None:
                self._drafter.stop(request_id)
            self._cancelled.append(Progress(request_id, (), Finish.CANCELLED))

    @torch.inference_mode()
    def swap(self, weights: Mapping[str, Tensor], version: int) -> None:
        """Overwrites the weights in place. Running requests recompute their keys and values, unless
        the engine was made without `recomputes`."""
        if self._is_prepacked and not weights.keys() <= self._trained:
            raise ValueError("the base is prepacked, so only the adapter's weights can be replaced")
        overwrite_weights(self.model, weights)
        self.version = version
        self.cache.forget()
        if self._recomputes:
            self.scheduler.recompute()
        for running in self.scheduler.running:
            # A row that still holds keys and values of the old weights must not become a prefix.
            running.is_stale = running.num_held > 0
        self._allowance.undo_halving()
        self._apply_allowance()

    @torch.inference_mode()
    def shrink(self) -> None:
        """Frees the cache, and halves the limits on the cache, the rows and the prompt chunks."""
        self._allowance.halve(self.model.device)
        self._preempt()
        self._apply_allowance()

    @torch.inference_mode()
    def limit_cache(self, num_bytes: int) -> None:
        self._allowance.limit_cache(num_bytes)
        self._apply_allowance()
        if self.cache.num_slots > self.cache.num_slots_allowed:
            self._preempt()

    def learn(self, tokens: Sequence[int]) -> None:
        if self._drafter is not None:
            self._drafter.learn(tokens)

    @torch.inference_mode()
    def step(self) -> list[Progress]:
        started = self._clock()
        works = self.schedule()
        self._row_slots += _ROW_SLOTS_SMOOTHING * (self.cache.rows.num_slots - self._row_slots)
        progress = self.postprocess(works, self.run(works)) if works else []
        if works:
            synchronize(self.cache.rows.device)  # An unfinished prompt has no logits to wait for.
            num_committed = sum(len(added.tokens) for added in progress)
            self._observe(works, num_committed, self._clock() - started)
        progress += self._cancelled
        self._cancelled = []
        return progress

    def schedule(self) -> list[_Work]:
        """Plans a step: each decoding sequence with its draft, and a chunk of prompt tokens."""
        for admitted in self.scheduler.admit():
            if self._drafter is not None:
                self._drafter.start(admitted.request.id, admitted.tokens)
        for requeued in self.scheduler.renew():
            if self._drafter is not None:
                self._drafter.stop(requeued.request.id)
        rows = list(enumerate(self.scheduler.running))
        # A sequence is decoding if only its newest token has yet to pass through the model.
        decoding = [(row, running) for row, running in rows if running.num_pending == 1]
        works = self._decoding(decoding)
        budget = self._allowance.chunk_tokens
        for row, running in rows:
            if running.num_pending > 1 and budget > 0:
                works.append(_prefilling(row, running, budget))
                budget -= len(works[-1].segment.tokens)
        segments = in_pass_order([work.segment for work in works])
        order = {id(segment): index for index, segment in enumerate(segments)}
        return sorted(works, key=lambda work: order[id(work.segment)])

    def run(self, works: Sequence[_Work]) -> Tensor:
        """Returns the logits [N, V] of all scored and wanted positions, in the order of `works`."""
        wanted: list[int] = []
        end = 0
        for work in works:
            end += len(work.segment.tokens)
            wanted += range(end - work.num_wanted - work.num_scored, end)
        return self._forward([w.segment for w in works], wanted)

    def postprocess(self, works: Sequence[_Work], logits_NV: Tensor) -> list[Progress]:
        """Commits tokens, caches finished prefixes, and frees the rows of finished requests.

        If memory runs out, nothing has been committed.
        """
        scored, logits_NV = self._score_prompts(works, logits_NV)
        _constrain(works, logits_NV)
        # Each row of the logits belongs to a sequence, and follows `index` of its draft tokens.
        places = [(work.running, index) for work in works for index in range(work.num_wanted)]
        choices = decide(
            logits_NV,
            [running.request.sampling for running, _index in places],
            [running.noise_key(index) for running, index in places],
        )
        verified: list[tuple[_Work, list[Token]]] = []
        start = 0
        for work in works:
            # The draft's slots count only once `_commit` knows which of its tokens were accepted.
            work.running.num_held = work.segment.end - len(work.draft)
            if work.num_wanted:
                span = slice(start, start + work.num_wanted)
                start = span.stop
                of_work = self._verify_draft(work, choices[span])
                tokens = reported_tokens(
                    work.running.request, of_work, logits_NV[span], self.version
                )
                verified.append((work, tokens))
        progress = [work.running.commit_scores(tokens) for work, tokens in scored]
        progress += [self._commit(work, tokens) for work, tokens in verified]
        for ended in progress:
            if ended.finish is not None:
                self._end(ended.id)
        return progress

    @torch.inference_mode()
    def prepack(self, clock: Callable[[], float]) -> Prepacking:
        """Prepacks an adapter's base within the limits, if that makes decoding faster here.

        Call it once, before `calibrate`. The best `clock` is the calling thread's CPU time, which
        counts neither other programs nor the threads that work in parallel.
        """
        if self.model.device.type != "cpu" or self.dtype != torch.float32:
            return Prepacking(0.0, "that needs float32 on a CPU")
        if not has_adapter(self.model):
            return Prepacking(0.0, "all of them are trained")
        matrices = wrap_frozen_layers(self.model, self._trained)
        outcome = prepack(matrices, self._limits.prepacked_bytes, clock)
        self._is_prepacked = outcome.share > 0
        return outcome

    @torch.inference_mode()
    def calibrate(self) -> None:
        """Times steps of many sizes, so that drafts are tried only where they save time.

        Before calibration, every draft is tried whole. The engine must be idle.
        """
        assert not self.has_work, "calibrate an idle engine"
        started = self._clock()
        num_fitting = max(1, self.cache.num_slots_allowed // _CALIBRATION_SLOTS)
        batches = timed_batches(min(self.scheduler.num_rows_max, num_fitting))
        self.cache.clear()
        self.costs.measure(batches, self._time_step)
        chunk_tokens = self._allowance.chunk_tokens
        num_prompt_tokens = min(chunk_tokens, CALIBRATION_TOKENS, num_positions(self.model))
        self.pace.prefilled(num_prompt_tokens, self._prompt_seconds(num_prompt_tokens))
        self.cache.clear()
        self.busy_s += self._clock() - started

    def _preempt(self) -> None:
        """Empties the cache. The running sequences wait, and are then computed again."""
        if self._drafter is not None:
            for running in self.scheduler.running:
                self._drafter.stop(running.request.id)
        self.scheduler.preempt()

    def _apply_allowance(self) -> None:
        self.cache.num_slots_allowed = self._allowance.cache_bytes // self.cache.rows.slot_bytes
        self.scheduler.num_rows_max = self._allowance.num_rows

    def _forward(self, segments: Sequence[Segment], wanted: Sequence[int]) -> Tensor:
        is_narrow = sum(len(segment.tokens) for segment in segments) <= _NARROW_TOKENS_MAX
        with ExitStack() as undo:
            if is_narrow and self.dtype.itemsize == 2 and self.cache.rows.device.type == "cpu":
                onednn = torch.backends.mkldnn
                undo.callback(setattr, onednn, "enabled", onednn.enabled)
                onednn.enabled = False  # type: ignore[assignment]
            return self._model_pass(segments, self.cache.rows, wanted)

    def _observe(self, works: Sequence[_Work], num_committed: int, seconds: float) -> None:
        """Records a step's duration. Steps that mix decoding and prefill update no speed."""
        self.busy_s += seconds
        num_tokens = sum(len(work.segment.tokens) for work in works)
        # Decoding needs the logits of all its tokens, and prefill those of the last at most.
        if all(work.num_wanted == len(work.segment.tokens) for work in works):
            self.pace.decoded(len(works), num_committed, seconds)
            self.costs.observe(len(works), num_tokens, seconds)
        elif all(work.num_wanted < len(work.segment.tokens) for work in works):
            self.pace.prefilled(num_tokens, seconds)

    def _time_step(self, batch: int, width: int) -> float:
        """Times a step. Context, then width, is reduced to fit the model's positions."""
        positions = num_positions(self.model)
        width = min(width, positions)
        start = min(CALIBRATION_TOKENS, positions - width)
        segments = [Segment(row, start, [0] * width) for row in range(batch)]
        samplings = [Sampling()] * (batch * width)
        keys = [0] * (batch * width)
        if self.cache.rows.num_rows != batch:
            self.cache.rows.resize(batch, _CALIBRATION_SLOTS)
        seconds: list[float] = []
        while len(seconds) < _TIMINGS and sum(seconds) < _TIMINGS_S_MAX:
            started = self._clock()
            logits_NV = self._forward(segments, range(batch * width))
            decide(logits_NV, samplings, keys)
            seconds.append(self._clock() - started)
        return min(seconds)

    def _prompt_seconds(self, num_tokens: int) -> float:
        started = self._clock()
        self._forward([Segment(0, 0, [0] * num_tokens)], [num_tokens - 1])
        synchronize(self.cache.rows.device)
        return self._clock() - started

    def _decoding(self, decoding: Sequence[tuple[int, Running]]) -> list[_Work]:
        """Returns the work for each (row, sequence): its newest token and its worthwhile draft."""
        guesses, lengths = self._drafts([running for _row, running in decoding])
        works = []
        for (row, running), guess, length in zip(decoding, guesses, lengths, strict=True):
            draft = guess.tokens[:length]
            segment = Segment(row, running.num_held, [running.tokens[-1], *draft])
            works.append(_Work(running, segment, len(draft) + 1, draft, guess))
        return works

    def _drafts(self, decoding: Sequence[Running]) -> tuple[list[Draft], list[int]]:
        """Returns the drafter's guess for each sequence, and how many of its tokens to try."""
        batch = len(decoding)
        seconds = self.costs.seconds
        is_measured = batch > 0 and bool(self.costs.batches)
        num_due = self._searching.num_due(batch) if is_measured else batch
        if self._drafter is not None:
            for running in decoding[:num_due]:
                # Indexing also serves all later steps, so it is not timed as part of this search.
                self._drafter.read(running.request.id)
        started = self._clock()
        guesses = [self._guess(running) for running in decoding[:num_due]]
        guesses += [Draft()] * (batch - num_due)
        if not is_measured or not num_due:
            return guesses, [len(guess.tokens) for guess in guesses]
        chances = [
            self.reliability.path_chances(guess.chances, guess.match_length) for guess in guesses
        ]
        lengths = paying_lengths(chances, batch, seconds)
        pairs = zip(chances, lengths, strict=True)
        expected = batch + sum(sum(path[:length]) for path, length in pairs)
        # Without drafts, the expected tokens would take this long. The saving tells `_searching`
        # whether the search for drafts is worth its time.
        plain_s = seconds(batch, batch) * expected / batch
        saved_s = plain_s - seconds(batch, batch + sum(lengths))
        self._searching.took(num_due, self._clock() - started, saved_s)
        return guesses, lengths

    def _guess(self, running: Running) -> Draft:
        """Returns a draft that fits both the request's limit and its row.

        A constrained request gets no draft, because a constraint masks only one position at a time.
        """
        num_tokens_max = min(DRAFT_TOKENS_MAX, running.length_reserved - len(running.tokens) - 1)
        if self._drafter is None or num_tokens_max <= 0 or running.request.constraint:
            return Draft()
        return self._drafter.draft(running.request.id, num_tokens_max)

    def _score_prompts(
        self, works: Sequence[_Work], logits_NV: Tensor
    ) -> tuple[list[tuple[_Work, list[Token]]], Tensor]:
        """Scores prompt tokens. Returns them by work, and the remaining logits for sampling."""
        if not any(work.num_scored for work in works):
            return [], logits_NV
        # Each work has its scored rows first and then its wanted rows, so the parts alternate.
        sizes = [size for work in works for size in (work.num_scored, work.num_wanted)]
        parts = torch.split(logits_NV, sizes)
        scored = []
        for work, part_NV in zip(works, parts[::2], strict=True):
            if work.num_scored:
                scored.append((work, score_prompt(work.running, part_NV, self.version)))
        return scored, torch.cat(parts[1::2])

    def _verify_draft(self, work: _Work, choices: Sequence[Choice]) -> Sequence[Choice]:
        """Returns the tokens to commit for one sequence, and updates the statistics of drafts.

        They are the draft's leading tokens that sampling has picked too, and one sampled token
        after them.
        """
        pairs = enumerate(zip(work.draft, choices, strict=False))
        wrong = (index for index, (token, choice) in pairs if token != choice.token)
        verified = choices[: next(wrong, len(work.draft)) + 1]
        self.num_drafted += len(work.draft)
        self.num_held += len(verified) - 1
        # The whole guess is compared, so that a draft that was not tried is learnt from too.
        guess = work.guess
        for token, chance, length, choice in zip(
            guess.tokens, guess.chances, count(guess.match_length), verified, strict=False
        ):
            self.reliability.observe(chance, length, token == choice.token)
        return verified

    def _commit(self, work: _Work, verified: Sequence[Token]) -> Progress:
        """Appends the verified tokens to their sequence, up to the end of its answer."""
        running = work.running
        num_before = len(running.tokens)
        finish = running.commit([token.token for token in verified])
        new = running.tokens[num_before:]
        # The row holds the accepted draft tokens, but not yet the newest token.
        running.num_held += len(new) - 1
        # The prompt has just been computed, so other requests can reuse it from now on.
        if num_before == len(running.request.prompt):
            self.scheduler.keep(work.segment.row)
        if self._drafter is not None:
            self._drafter.extend(running.request.id, new)
        return Progress(running.request.id, tuple(verified[: len(new)]), finish, running.num_reused)

    def _end(self, request_id: str) -> None:
        """Ends a request, leaving its prefix to later turns and its answer to the drafter."""
        ended = self.scheduler.finish(request_id)
        if self._drafter is not None:
            self._drafter.stop(request_id)
            self._drafter.learn(ended.tokens[len(ended.request.prompt) :])


def _prefilling(row: int, running: Running, num_tokens_max: int) -> _Work:
    """Returns the work on the next chunk of a prompt."""
    end = running.num_held + min(num_tokens_max, running.num_pending)
    chunk = Segment(row, running.num_held, running.tokens[running.num_held : end])
    num_wanted = 1 if end == len(running.tokens) else 0
    return _Work(running, chunk, num_wanted, num_scored=running.num_to_score(end - num_wanted))


def _constrain(works: Sequence[_Work], logits_NV: Tensor) -> None:
    """Rules out, in place, the tokens that the requests' constraints forbid."""
    place = 0
    for work in works:
        if work.num_wanted:
            work.running.constrain(logits_NV[place])
        place += work.num_wanted
