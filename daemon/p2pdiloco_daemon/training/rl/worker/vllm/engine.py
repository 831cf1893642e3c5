"""A `Backend` that uses a vLLM server, with one streamed completion per running request.

`rollout/backend.py` documents the methods. The server holds the frozen base model, and each new
policy is loaded into it as a LoRA adapter.

vLLM does its own batching, caching and speculative decoding, so a step only collects the tokens
that have arrived. The backend's event loop runs only during its calls. New weights interrupt the
completions, which then continue as new completions.

Before the backend is used, `require_same_policy` runs a *probe*: it generates with a random
adapter, and compares the log-probabilities with those of transformers.
"""

import asyncio
import json
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, aclosing, closing, nullcontext, suppress
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from statistics import fmean

import torch
from safetensors.torch import save
from torch import Tensor, nn
from transformers import PreTrainedModel

from p2pdiloco.errors import UserError
from p2pdiloco.models.adapters import without_adapter
from p2pdiloco.rollout.backend import Backend, overwrite_weights, require_answerable
from p2pdiloco.rollout.costs import CostTable, Pace, timed_batches
from p2pdiloco.rollout.engine import CALIBRATION_TOKENS, Limits
from p2pdiloco.rollout.model_check import plain_logprobs
from p2pdiloco.rollout.packed import num_positions
from p2pdiloco.rollout.request import Finish, Progress, Request, Running, Token
from p2pdiloco.rollout.sampling import Sampling
from p2pdiloco.rollout.scheduler import require_place, too_long
from p2pdiloco_daemon.system.waiting import Waiting
from p2pdiloco_daemon.training.rl.worker.vllm.server import Server, VllmFailed

STEP_S_MAX = 0.05
"""The longest time that a step waits for tokens. The worker's commands wait as long."""
_WINDOW_S = 1.0
"""The window over which speed and drafts are measured, since the tokens of one pass arrive
separately."""
_RANKS = (8, 16, 32, 64, 128, 256, 320, 512)
"""The adapter ranks for which vLLM can reserve room."""
_FREE_SHARE_MIN = 0.01
"""vLLM refuses to start unless this share of the GPU is free, although the size of its cache is
given. Its default leaves no room for the learner."""
_DRAFT_TOKENS_MAX = 7
"""The longest draft. No pass then exceeds the 256 rows of logits for which memory is planned."""
_DRAFTS_BY_BATCH = ((1, 8, _DRAFT_TOKENS_MAX), (9, 16, 3), (17, 17, 0))
"""Each entry has the least and the greatest batch size, and the tokens drafted for each request.
vLLM extends the last entry to all larger batches. WAR (arXiv 2607.17299, figure 10) found on H100s
that drafts cost more than they save above 16 requests. Below that, a pass has at most 64 tokens."""
_DRAFTS = {
    "method": "suffix",
    "num_speculative_tokens": _DRAFT_TOKENS_MAX,
    "num_speculative_tokens_per_batch_size": _DRAFTS_BY_BATCH,
}
_TIMED_TOKENS = 4
"""The tokens that each request generates when `calibrate` times a batch size."""

_PROBE_SAMPLING = Sampling()
_PROBE_TOKENS = 16
"""The length of the probe's prompt, and of its answer."""
_PROBE_CHANGE = 0.2
"""The size of the probe's adapter relative to the weights that it changes."""
_SAMPLED_ROWS = 64
"""That size is estimated from this many rows of each matrix."""
_PROBE_ERROR_MAX = 0.5
"""The allowed mean error of a log-probability. With bf16, only one token in several thousand has a
larger one."""


class VllmEngine:
    """The vLLM backend. Calls must not overlap, and raise VllmFailed once the server has failed."""

    takes_constraints = False

    def __init__(
        self,
        model: PreTrainedModel,
        limits: Limits,
        clock: Callable[[], float],
        *,
        program: str,
        directory: Path,
        length_max: int,
        dtype: torch.dtype,
        device: torch.device,
        waiting: Waiting = nullcontext,
    ) -> None:
        """Starts a server with the checkpoint of `model`, which has an adapter. `swap` must come
        before the first request. Each wait for the server takes place within `waiting()`."""
        self.model = model.eval().requires_grad_(False)
        self.dtype = dtype
        self.version = 0
        self.num_drafted = 0
        self.num_held = 0
        self.cache_tokens = 0
        self.busy_s = 0.0
        self._window_s = 0.0
        self._costs = CostTable(widths=(1,))
        self.pace = Pace(self._costs, report_smoothing=1.0)  # A window has many steps.
        self._limits = limits
        self._clock = clock
        self.length_max = min(length_max, num_positions(model))
        self._waiting: deque[Running] = deque()
        self._running: dict[Running, asyncio.Task[None]] = {}
        self._unreported: list[Progress] = []
        self._arrived = asyncio.Event()
        self._window_tokens = 0
        self._while_waiting = waiting
        command = [program, "serve", model.name_or_path, *self._options()]
        with ExitStack() as stack:
            self._loop = stack.enter_context(closing(asyncio.new_event_loop()))
            self._server = Server(command, directory, device)
            stack.callback(lambda: self._run(self._server.close()))
            self._run(self._server.until_ready())
            self._read_metrics()
            self._resources = stack.pop_all()

    @property
    def has_work(self) -> bool:
        """Whether a step is needed.

        It is also true once the server has died, which that step reports.
        """
        return bool(self._waiting or self._running or self._unreported) or self._server.has_ended

    @property
    def num_running(self) -> int:
        """The number of requests sent to vLLM, where some may still be waiting for cache."""
        return len(self._running)

    @property
    def num_waiting(self) -> int:
        return len(self._waiting)

    @property
    def cache_share(self) -> float:
        """The fraction that running sequences use. vLLM evicts other prefixes on demand."""
        return min(1.0, sum(len(running.tokens) for running in self._running) / self.cache_tokens)

    @property
    def prefix_tokens(self) -> int:
        """The whole cache, since a running sequence shares the blocks of its prefix."""
        return self.cache_tokens

    def num_rows_of(self, length_max: int) -> int:
        return min(self._limits.num_rows_max, self.cache_tokens // length_max)

    def submit(self, request: Request) -> None:
        """Queues a request. Its tokens come without alternatives, since our logits processor leaves
        vLLM only the chosen one."""
        require_answerable(self.model, request)
        if request.scores_prompt or request.constraint:
            raise ValueError(
                "echo and response_format need the built-in engine, but this node generates with "
                "vLLM; start it with --rollout-backend torch"
            )
        if request.length_max > self.length_max:
            raise too_long(request, self.length_max)
        require_place(request, self._waiting, self._running, self._limits.num_waiting_max)
        self._waiting.append(Running.of(request))

    def cancel(self, request_id: str) -> None:
        for running in list(chain(self._waiting, self._running)):
            if running.request.id == request_id:
                # An interrupted request returns to the queue, so both kinds are removed from there.
                self._interrupt([running] if running in self._running else [])
                self._waiting.remove(running)
                self._unreported.append(Progress(request_id, (), Finish.CANCELLED))

    def swap(self, weights: Mapping[str, Tensor], version: int) -> None:
        overwrite_weights(self.model, weights)
        self._interrupt(list(self._running))
        self._run(self._server.load_adapter(*_adapter_files(self.model)))
        self.version = version

    def step(self) -> list[Progress]:
        self._server.require_running()
        started = self._clock()
        while self._waiting and len(self._running) < self._limits.num_rows_max:
            running = self._waiting.popleft()
            self._running[running] = self._loop.create_task(self._stream(running))
        batch = len(self._running)
        self._run(self._until_arrival())
        for task in self._running.values():
            if task.done():
                task.result()  # A task that succeeds removes itself, so this raises.
        progress = self._unreported
        self._unreported = []
        self._observe(batch, sum(len(each.tokens) for each in progress), self._clock() - started)
        return progress

    def learn(self, tokens: Sequence[int]) -> None:
        """Does nothing: vLLM drafts only from the text of its own requests."""

    def limit_cache(self, num_bytes: int) -> None:
        """Does nothing: vLLM's cache has a fixed size, so the plan never lends out its memory."""

    def shrink(self) -> None:
        raise UserError(
            "the worker ran out of memory, and vLLM cannot give up part of its cache; close other "
            "programs, or use --rollout-backend torch"
        )

    def calibrate(self) -> None:
        """Times decoding at several batch sizes, and then one prefill."""
        num_rows = max(1, self.num_rows_of(self.length_max))
        self._costs.measure(
            timed_batches(num_rows),
            lambda batch, _width: self._time_requests(batch, 1, _TIMED_TOKENS) / _TIMED_TOKENS,
        )
        num_tokens = min(CALIBRATION_TOKENS, self.length_max - 1)
        self.pace.prefilled(num_tokens, self._time_requests(1, num_tokens, 1))

    def close(self) -> None:
        self._interrupt(list(self._running))
        self._resources.close()

    def _run[T](self, work: Awaitable[T]) -> T:
        with self._while_waiting():
            return self._loop.run_until_complete(work)

    def _options(self) -> Iterator[str]:
        options = {
            "dtype": str(self.dtype).removeprefix("torch."),
            "max-model-len": self.length_max,
            "max-num-seqs": self._limits.num_rows_max,
            "max-lora-rank": _reserved_rank(self.model),
            "kv-cache-memory-bytes": self._limits.cache_bytes,
            "gpu-memory-utilization": _FREE_SHARE_MIN,
            "speculative-config": json.dumps(_DRAFTS),
        }
        return (f"--{name}={value}" for name, value in options.items())

    async def _stream(self, running: Running) -> None:
        """Streams one completion. Its last tokens are held back until the usage has arrived."""
        # A resumed completion has part of the answer in its prompt. Its count of cached tokens
        # therefore says nothing about the request's own prompt.
        is_first_start = len(running.tokens) == len(running.request.prompt)
        last = tuple[Token, ...]()
        async with aclosing(self._server.complete(running)) as events:
            async for event in events:
                for choice in event["choices"]:
                    ids = choice["token_ids"]
                    logprobs = choice["logprobs"]["token_logprobs"]
                    new = tuple(map(Token, ids, logprobs, repeat(self.version)))
                    if choice["finish_reason"]:
                        last = new
                    else:
                        running.commit(ids)
                        self._report(Progress(running.request.id, new))
                cached = (
                    event.get("usage", {}).get("prompt_tokens_details") if is_first_start else None
                )
                if cached:
                    running.num_reused = cached["cached_tokens"]
        finish = running.commit([token.token for token in last])
        if finish is None:
            raise VllmFailed("vLLM ended a completion early")
        del self._running[running]
        self._report(Progress(running.request.id, last, finish, running.num_reused))

    def _report(self, progress: Progress) -> None:
        self._unreported.append(progress)
        self._arrived.set()

    async def _until_arrival(self) -> None:
        self._arrived.clear()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._arrived.wait(), STEP_S_MAX)

    def _interrupt(self, interrupted: Sequence[Running]) -> None:
        """Aborts these completions, and puts their requests at the head of the queue."""
        tasks = [self._running.pop(running) for running in interrupted]
        for task in tasks:
            task.cancel()
        if tasks:
            self._run(asyncio.wait(tasks))
        self._waiting.extendleft(reversed(interrupted))

    def _observe(self, batch: int, num_tokens: int, seconds: float) -> None:
        """Counts a step, and updates speed and metrics when a window ends or the work runs out."""
        self.busy_s += seconds
        self._window_s += seconds
        self._window_tokens += num_tokens
        if self._window_s >= _WINDOW_S or not self.has_work:
            if batch and self._window_tokens:
                self.pace.decoded(batch, self._window_tokens, self._window_s)
            self._window_s = 0.0
            self._window_tokens = 0
            self._read_metrics()

    def _read_metrics(self) -> None:
        metrics = self._run(self._server.metrics())
        cache = metrics["vllm:cache_config_info"].labels
        # vLLM reserves one block as a placeholder, which holds no tokens.
        self.cache_tokens = (int(cache["num_gpu_blocks"]) - 1) * int(cache["block_size"])
        self.num_drafted = int(metrics["vllm:spec_decode_num_draft_tokens_total"].value)
        self.num_held = int(metrics["vllm:spec_decode_num_accepted_tokens_total"].value)

    def _time_requests(self, batch: int, num_prompt_tokens: int, num_tokens: int) -> float:
        """Returns the time that `batch` made-up requests of these lengths take together."""
        started = self._clock()
        made_up = partial(Request, prompt=(0,) * num_prompt_tokens, num_tokens_max=num_tokens)
        for name in map(str, range(batch)):
            self.submit(
                made_up(id=name, trajectory=str(started), sampling=Sampling(seed=int(name)))
            )
        while self.has_work:
            self.step()
        return self._clock() - started


@torch.inference_mode()
def require_same_policy(engine: Backend, length_max: int) -> None:
    """Raises VllmFailed unless the server generates with the policy that it is given.

    A vLLM installation may compute the model differently from transformers, skip layers of the
    adapter, or ignore our logits processor, as its runner for CPUs without Triton does. Each of
    these faults would spoil the node's answers without an error. The probe's random adapter stays
    until the next `swap`.
    """
    engine.swap(_random_adapter(engine.model), engine.version)
    size = min(_PROBE_TOKENS, length_max // 2)
    vocabulary: int = engine.model.config.get_text_config().vocab_size
    prompt = tuple(i * 7919 % vocabulary for i in range(1, size + 1))
    engine.submit(
        Request(id="", trajectory="", prompt=prompt, num_tokens_max=size, sampling=_PROBE_SAMPLING)
    )
    answer: list[Token] = []
    while engine.has_work:
        answer += (token for progress in engine.step() for token in progress.tokens)
    error = _mean_error(engine.model, prompt, answer)
    if not error <= _PROBE_ERROR_MAX:
        raise VllmFailed(
            f"vLLM's log-probabilities are wrong, by {error:.1f} on average: it computes this "
            "model otherwise than transformers, or ignores logits processors"
        )
    with without_adapter(engine.model):
        error_of_base = _mean_error(engine.model, prompt, answer)
    # If vLLM applies the adapter, it is far closer to the adapted model than to the base.
    if 2 * error > error_of_base:
        raise VllmFailed("vLLM's log-probabilities are wrong: it does not apply the whole adapter")


def _reserved_rank(model: PreTrainedModel) -> int:
    """Returns the rank to reserve for the model's adapter. Raises VllmFailed if vLLM cannot."""
    [config] = model.peft_config.values()
    adapted = [each.base_layer for each in model.modules() if hasattr(each, "base_layer")]
    head = model.get_output_embeddings()
    if hasattr(head, "base_layer") or not all(isinstance(each, nn.Linear) for each in adapted):
        raise VllmFailed("vLLM takes an adapter only on the linear layers of a model's blocks")
    if config.r > _RANKS[-1]:
        raise VllmFailed(f"vLLM takes no adapter of a rank above {_RANKS[-1]}")
    return next(rank for rank in _RANKS if rank >= config.r)


def _adapter_files(model: PreTrainedModel) -> tuple[str, bytes]:
    """Returns the adapter's config and weights, as peft saves them."""
    [(adapter, config)] = model.peft_config.items()
    matrices = {
        f"base_model.model.{name.replace(f'.{adapter}', '')}": matrix.detach().cpu().contiguous()
        for name, matrix in model.named_parameters()
        if ".lora_" in name
    }
    # The config holds sets, which `sorted` turns into lists.
    return json.dumps(config.to_dict(), default=sorted), save(matrices)


def _mean_error(model: PreTrainedModel, prompt: Sequence[int], answer: Sequence[Token]) -> float:
    logprobs = plain_logprobs(model, [*prompt, *(token.token for token in answer)])
    pairs = zip(answer, logprobs[-len(answer) :], strict=True)
    return fmean(abs(token.logprob - right) for token, right in pairs)


def _random_adapter(model: PreTrainedModel) -> dict[str, Tensor]:
    """Returns random values for the adapter's B matrices, which are zero in a new adapter."""
    [adapter] = model.peft_config
    generator = torch.Generator().manual_seed(0)
    weights = {}
    for name, layer in model.named_modules():
        if hasattr(layer, "base_layer"):
            a = layer.lora_A[adapter].weight.float().cpu()
            b = torch.randn(layer.lora_B[adapter].weight.shape, generator=generator)
            change = layer.scaling[adapter] * (b[:_SAMPLED_ROWS] @ a).norm()
            base = layer.base_layer.weight[:_SAMPLED_ROWS].float().norm().cpu()
            weights[f"{name}.lora_B.{adapter}.weight"] = b * _PROBE_CHANGE * base / change
    return weights
