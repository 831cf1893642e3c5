"""A logits processor that makes vLLM sample by our rule, with keyed noise.

It leaves one finite logit in each row: that of the rule's token, set to the token's
log-probability. vLLM's greedy sampler takes that token, accepts a draft exactly where it agrees,
and reports the value as the token's processed logit.

It runs in vLLM's environment, beside a copy of `rollout/sampling.py`, and may import nothing else
of ours.
"""

import json
import math
from typing import Any

from torch import Tensor
from vllm.v1.worker.gpu.sample.logits_processor import LogitsProcessor

from p2pdiloco.rollout.sampling import Sampling, decide, noise_key


class KeyedSampling(LogitsProcessor):  # type: ignore[misc]
    """Reads a request's trajectory and sampling from `vllm_xargs`, as JSON."""

    def __init__(self, _vllm_config: object, _req_states: object) -> None:
        self._rules: dict[int, tuple[Sampling, str]] = {}
        """The sampling and trajectory of each request slot."""

    def add_request(self, req_idx: int, sampling_params: Any) -> bool:
        self._rules.pop(req_idx, None)
        given = (sampling_params.extra_args or {}).get("p2pdiloco")
        if given:  # vLLM's warm-up requests have no such argument.
            trajectory, sampling = json.loads(given)
            self._rules[req_idx] = (Sampling(**sampling), trajectory)
        return req_idx in self._rules

    def apply(self, logits: Tensor, ctx: Any) -> Tensor:
        """Applies the sampling rule in place.

        A request has one row for each draft token. A row's `pos` is the position of the preceding
        token.
        """
        slots = ctx.expanded_idx_mapping.tolist()
        positions = ctx.pos.tolist()
        rows = [row for row, slot in enumerate(slots) if slot in self._rules]
        samplings = []
        keys = []
        for row in rows:
            sampling, trajectory = self._rules[slots[row]]
            samplings.append(sampling)
            keys.append(noise_key(sampling.seed, trajectory, positions[row] + 1))
        if rows:
            choices = decide(logits[rows], samplings, keys)
            logits[rows] = -math.inf
            logprobs = logits.new_tensor([choice.logprob for choice in choices])
            logits[rows, [choice.token for choice in choices]] = logprobs
        return logits
