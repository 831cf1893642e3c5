"""Starts vLLM, gives it weights, and shows each step before it samples.

vLLM refuses logits processors together with suffix decoding. So `intercept` wraps a method of its
first model runner, the only one with suffix decoding. That is no public interface: vLLM 0.34 has
removed that runner. This module holds all that relies on it.

Shapes: T tokens of a request in a step, N rows of logits, E width, V vocabulary.
"""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, get_args

import torch
from safetensors.torch import save_file
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.errors import UserError, install_command
from p2pdiloco.models.presets import has_adapter
from p2pdiloco.rollout.engine import Limits

os.environ.update(
    VLLM_ENABLE_V1_MULTIPROCESSING="0",
    VLLM_USE_V2_MODEL_RUNNER="0",
    VLLM_NO_USAGE_STATS="1",
    VLLM_HOST_IP="127.0.0.1",
    VLLM_CPU_OMP_THREADS_BIND="nobind",
    VLLM_LOGGING_LEVEL="WARNING",
    TRITON_F32_DEFAULT="ieee",  # with TF32, one token in twelve would need the tie-breaker
)
try:
    from vllm import EngineArgs, LLMEngine, SamplingParams
    from vllm.config.lora import MaxLoRARanks
    from vllm.lora.request import LoRARequest
    from vllm.platforms import current_platform
    from vllm.sampling_params import RequestOutputKind
except ImportError as error:
    raise UserError(
        f"the rollout backend vllm cannot be loaded ({error}); install it with"
        f" {install_command('vllm>=0.32,<0.34')}, or choose the backend torch"
    ) from error

CAN_DRAFT = find_spec("arctic_inference") is not None
"""vLLM's suffix decoding needs this package, which is built from source."""
_DRAFT_TOKENS_MAX = 24
_ANSWERS_KEPT = 1024
"""The answers from which it drafts. vLLM's 10,000 would take memory that no plan counts."""
_FREE_SHARE_MIN = 0.01
"""vLLM refuses to start unless this share of the GPU is free, although the size of its cache is
given. Its default of 0.9 leaves no room for the learner."""
_NAME = "p2pdiloco_request"


@dataclass(frozen=True, slots=True)
class Scheduled:
    """One request's part of a step."""

    name: str
    start: int
    """The position of the first token that the step has computed."""
    hidden_TE: Tensor
    """The head's input for these tokens, of which the draft is the tail."""
    draft: Sequence[int]
    rows: range
    """Its logits: those before the draft, and after each token of it."""


class Runner:
    """vLLM's engine. Its sampler is greedy, so whoever may change the logits picks the tokens."""

    def __init__(
        self,
        model: PreTrainedModel,
        limits: Limits,
        length_max: int,
        device: torch.device,
        dtype: torch.dtype | None,
        *,
        compiles: bool,
    ) -> None:
        """Loads the base under an adapter from its checkpoint. Any other model has dummy weights
        until `load_weights`. Without a `dtype`, vLLM chooses."""
        if device.type != current_platform.device_type or device.index:
            raise UserError(
                f"the installed vLLM computes on the first {current_platform.device_type}, but"
                f" rollouts are to run on {device}; choose that device, another build of vLLM, or"
                " the backend torch"
            )
        num_rows = limits.num_rows_max + 1  # one is for replays
        width = 1 + CAN_DRAFT * _DRAFT_TOKENS_MAX
        drafts = {
            "method": "suffix",
            "num_speculative_tokens": _DRAFT_TOKENS_MAX,
            "suffix_decoding_max_cached_requests": _ANSWERS_KEPT,
        }
        with TemporaryDirectory(prefix="p2pdiloco-vllm-") as directory:
            arguments = EngineArgs(
                **(_adapted(model) if has_adapter(model) else _dummy(model, directory)),
                skip_tokenizer_init=True,
                generation_config="vllm",
                dtype=str(dtype).removeprefix("torch.") if dtype else "auto",
                enforce_eager=not compiles,
                max_model_len=length_max,
                max_num_seqs=num_rows,
                max_num_batched_tokens=limits.chunk_tokens + num_rows * width,
                kv_cache_memory_bytes=limits.cache_bytes,
                gpu_memory_utilization=_FREE_SHARE_MIN,
                enable_chunked_prefill=True,
                enable_prefix_caching=True,
                async_scheduling=False,
                speculative_config=drafts if CAN_DRAFT else None,
                disable_log_stats=True,
            )
            self.engine = LLMEngine.from_engine_args(arguments)
        [self._runner] = self.engine.collective_rpc(lambda worker: worker.model_runner)
        self.dtype: torch.dtype = self.engine.vllm_config.model_config.dtype
        self._adapter: LoRARequest | None = None

    def intercept(self, look: Callable[[Sequence[Scheduled], Tensor], None]) -> None:
        """Has `look` called with the logits [N, V] of each step, which it may change."""
        runner, sample = self._runner, self._runner.sample_tokens

        def sample_tokens(grammar_output: object) -> object:
            if (state := runner.execute_model_state) is not None:
                look(list(self._scheduled(state)), state.logits)
            return sample(grammar_output)

        runner.sample_tokens = sample_tokens

    def ask(
        self,
        name: str,
        tokens: Sequence[int],
        num_tokens_max: int,
        stops: frozenset[int] = frozenset(),
        *,
        reuses: bool = True,
    ) -> None:
        parameters = SamplingParams(
            temperature=0.0,
            max_tokens=num_tokens_max,
            stop_token_ids=sorted(stops),
            ignore_eos=True,
            detokenize=False,
            output_kind=RequestOutputKind.DELTA,
            skip_reading_prefix_cache=not reuses,
            extra_args={_NAME: name},
        )
        prompt = {"prompt_token_ids": list(tokens)}
        self.engine.add_request(name, prompt, parameters, lora_request=self._adapter)

    @torch.inference_mode()
    def head(self, hidden_TE: Tensor) -> Tensor:
        """Logits [T, V]."""
        logits_TV: Tensor = self._runner.get_model().compute_logits(hidden_TE)
        return logits_TV

    def load_weights(self, weights: Mapping[str, Tensor]) -> None:
        """Takes all weights by transformers' names, those of a tied head too."""
        named = ((name, weight.to(self.dtype)) for name, weight in weights.items())
        self.engine.collective_rpc("reload_weights", kwargs={"weights_iterator": named})

    def load_adapter(self, model: PreTrainedModel) -> None:
        """Replaces the adapter by the model's. vLLM reads it from files, which it needs once."""
        [(adapter, config)] = model.peft_config.items()
        matrices = {
            f"base_model.model.{name.replace(f'.{adapter}', '')}": matrix.detach().contiguous()
            for name, matrix in model.named_parameters()
            if ".lora_" in name
        }
        number = self._adapter.lora_int_id if self._adapter else 0
        with TemporaryDirectory(prefix="p2pdiloco-vllm-") as directory:
            config.save_pretrained(directory)
            save_file(matrices, Path(directory) / "adapter_model.safetensors")
            self._adapter = LoRARequest(f"policy {number + 1}", number + 1, directory)
            self.engine.add_lora(self._adapter)  # evicts the last one

    def learn(self, name: str, tokens: Sequence[int]) -> None:
        """Adds an answer to the suffix tree."""
        if CAN_DRAFT and tokens:
            cache = self._runner.drafter.suffix_cache
            cache.start_request(name, [])
            cache.add_active_response(name, list(tokens))
            cache.stop_request(name)

    def _scheduled(self, state: Any) -> Iterator[Scheduled]:
        batch, plan, token, row = self._runner.input_batch, state.scheduler_output, 0, 0
        for index, known_as in enumerate(batch.req_ids):
            num_tokens = plan.num_scheduled_tokens[known_as]
            draft = plan.scheduled_spec_decode_tokens.get(known_as, ())
            yield Scheduled(
                self._runner.requests[known_as].sampling_params.extra_args[_NAME],
                int(batch.num_computed_tokens_cpu[index]),
                state.hidden_states[token : token + num_tokens],
                draft,
                range(row, row + len(draft) + 1),
            )
            token, row = token + num_tokens, row + len(draft) + 1


def _adapted(model: PreTrainedModel) -> dict[str, object]:
    [config] = model.peft_config.values()
    ends = (model.get_input_embeddings(), model.get_output_embeddings())
    ranks = [rank for rank in get_args(MaxLoRARanks) if rank >= config.r]
    if not ranks or config.target_parameters or any(hasattr(end, "base_layer") for end in ends):
        raise UserError(
            "vLLM cannot follow an adapter of so high a rank, or one on experts, the embedding or"
            " the head; choose the backend torch"
        )
    adapted = (name for name, each in model.named_modules() if hasattr(each, "base_layer"))
    return {
        "model": model.name_or_path,
        "enable_lora": True,
        "max_lora_rank": ranks[0],
        # or vLLM adapts the head too, which then takes only the rows of the current step
        "lora_target_modules": sorted({name.rpartition(".")[2] for name in adapted}),
    }


def _dummy(model: PreTrainedModel, directory: str) -> dict[str, object]:
    config = deepcopy(model.config)
    config.architectures = [type(model).__name__]
    # as a head of its own, which is told new weights: of a tied one vLLM keeps the old, packed ones
    config.tie_word_embeddings = False
    config.save_pretrained(directory)
    return {"model": directory, "load_format": "dummy"}
