"""The parameters of OpenAI's API and of other servers that this one does not implement.

Clients often send them at their defaults. Such a value changes nothing, so it is dropped. Any other
is refused, since the answer would silently differ from what was asked for.
"""

import json
from collections.abc import Mapping

from pydantic import JsonValue

NEUTRAL_VALUES: Mapping[str, tuple[JsonValue, ...]] = {
    # OpenAI
    "frequency_penalty": (0,),
    "presence_penalty": (0,),
    "logit_bias": ({}, []),
    "suffix": ("",),
    "modalities": (["text"], []),
    "functions": ([],),
    "function_call": ("none",),
    "verbosity": ("medium",),
    # vLLM, SGLang and transformers
    "repetition_penalty": (1,),
    "length_penalty": (1,),
    "min_p": (0,),
    "typical_p": (1,),
    "top_a": (0,),
    "min_tokens": (0,),
    "no_repeat_ngram_size": (0,),
    "do_sample": (True,),
    "num_beams": (1,),
    "use_beam_search": (False,),
    "early_stopping": (False,),
    "ignore_eos": (False,),
    "stop_token_ids": ([],),
    "bad_words": ([],),
    "include_stop_str_in_output": (False,),
    "no_stop_trim": (False,),
    "skip_special_tokens": (True, False),
    "spaces_between_special_tokens": (True, False),
    "add_generation_prompt": (True,),
    "continue_final_message": (False,),
    "return_tokens_as_token_ids": (False,),
    # llama.cpp
    "repeat_penalty": (1,),
    "tfs_z": (1,),
    "typ_p": (1,),
    "top_n_sigma": (-1,),
    "mirostat": (0,),
    "mirostat_mode": (0,),
    "dynatemp_range": (0,),
    "dry_multiplier": (0,),
    "xtc_probability": (0,),
    "min_keep": (0,),
    "n_probs": (0,),
    "grammar": ("",),
}

WITHOUT_EFFECT = frozenset(
    {
        # These do not concern the answer.
        *("user", "store", "metadata", "service_tier", "safety_identifier", "request_id"),
        *("prompt_cache_key", "prompt_cache_retention", "cache_prompt", "cache_salt"),
        *("keep_alive", "priority", "timings_per_token", "return_token_ids"),
        # These only tune a method that one of the neutral values switches off.
        *("repeat_last_n", "mirostat_tau", "mirostat_eta", "dynatemp_exponent", "xtc_threshold"),
        *("dry_base", "dry_allowed_length", "dry_penalty_last_n", "dry_sequence_breakers"),
    }
)


def is_neutral(name: str, value: object) -> bool:
    """Returns whether a parameter with this value can be dropped without changing the answer."""
    return name in WITHOUT_EFFECT or value in NEUTRAL_VALUES.get(name, ())


def refusal_of(name: str) -> str:
    """Returns the error message for a parameter that is unknown, or whose value is not neutral."""
    if name not in NEUTRAL_VALUES:
        return f"{name}: this parameter is not supported; leave it out"
    return f"{name}: expected {json.dumps(NEUTRAL_VALUES[name][0])}, as no other value is supported"
