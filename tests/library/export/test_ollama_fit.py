"""The GGUF type for Ollama follows from a model's config, its context and the card."""

import pytest
from transformers import AutoConfig

from p2pdiloco.export.gguf_types import GGUF_TYPES
from p2pdiloco.export.ollama_fit import ANSWER_ROOM_TOKENS, best_fit, needs_of
from p2pdiloco.recipes import fine_tuning
from p2pdiloco.spec import AdapterSpec, DataSpec, GenesisSpec, RunSpec, TensorLayout
from p2pdiloco.spec.genesis import Footprint, Manifest

GIB = 1 << 30
QWEN3_8B = {
    "model_type": "qwen3",
    "vocab_size": 151_936,
    "hidden_size": 4096,
    "intermediate_size": 12_288,
    "num_hidden_layers": 36,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "max_position_embeddings": 40_960,
    "tie_word_embeddings": False,
}
QWEN3_8B_PARAMETERS = 8_190_735_360


def signed_run(context: int = 8192, *, has_adapter: bool = True, **changes: object) -> RunSpec:
    """Returns the spec of a run on Qwen3-8B whose export has this context."""
    length = context - ANSWER_ROOM_TOKENS
    num_trained = 40_000_000 if has_adapter else QWEN3_8B_PARAMETERS
    footprint = Footprint(
        num_frozen_parameters=QWEN3_8B_PARAMETERS if has_adapter else 0,
        num_quantizable_parameters=0,
        activation_bytes_per_token=1,
        checkpointed_bytes_per_token=1,
        example_tokens_max=length,
    )
    genesis = GenesisSpec(
        num_parameters=num_trained,
        tensors=(TensorLayout(name="weight", shape=(num_trained,)),),
        config=AutoConfig.for_model(**QWEN3_8B).to_dict() | {"id2label": {}} | changes,
        state_digests=(),
        manifest=Manifest(task="chat", files=(), footprint=footprint, versions={}),
    )
    data = DataSpec(source="files", paths=("chats.jsonl",))
    draft = fine_tuning("run", "base", data, AdapterSpec() if has_adapter else None, length)
    return draft.model_copy(update={"genesis": genesis})


@pytest.mark.parametrize(
    ("card_bytes", "kind"),
    [
        (8 * GIB, "q4_0"),
        (10 * GIB, "q5_0"),
        (12 * 10**9, "q8_0"),
        (16 * GIB, "q8_0"),
        (24 * 10**9, "f16"),
    ],
)
@pytest.mark.parametrize("has_adapter", [True, False])
def test_qwen3_8b_gets_the_best_type_that_fits_the_card(
    card_bytes: int, kind: str, has_adapter: bool
) -> None:
    chosen = best_fit(signed_run(has_adapter=has_adapter), card_bytes)
    assert chosen.context_tokens == 8192
    assert chosen.kind == kind
    assert chosen.fits(card_bytes)


def test_without_a_card_the_type_is_small_and_still_accurate() -> None:
    assert best_fit(signed_run(), None).kind == "q5_0"


def test_if_no_type_fits_the_card_it_is_still_an_accurate_one() -> None:
    card_bytes = 6 * GIB
    assert not any(needs_of(signed_run(), kind).fits(card_bytes) for kind in GGUF_TYPES)
    assert best_fit(signed_run(), card_bytes).kind == "q5_0"


@pytest.mark.parametrize(
    ("changes", "num_values"),
    [
        ({}, 151_936 * 4096),
        ({"tie_word_embeddings": True}, 0),
        (
            {
                "tie_word_embeddings": True,
                "vocab_size_per_layer_input": 1000,
                "hidden_size_per_layer_input": 8,
            },
            36 * 1000 * 8,
        ),
    ],
    ids=["untied embedding", "tied embedding", "tables for each layer"],
)
def test_what_the_model_only_looks_up_takes_no_room_on_the_card(
    changes: dict[str, object], num_values: int
) -> None:
    needs = needs_of(signed_run(**changes), "f16")
    others_bytes = needs.cache_bytes + needs.overhead_bytes
    assert needs.total_bytes - others_bytes == needs.file_bytes - 2 * num_values


def test_a_longer_context_can_cost_a_type() -> None:
    assert best_fit(signed_run(16_384), 12 * GIB).kind == "q5_0"


def test_the_cache_holds_keys_and_values_in_16_bits() -> None:
    assert needs_of(signed_run(), "f16").cache_bytes == 1152 << 20


@pytest.mark.parametrize(
    ("layer", "share"), [("linear_attention", 0), ("mamba", 0), ("sliding_attention", 1 / 8)]
)
def test_only_full_attention_caches_the_whole_context(layer: str, share: float) -> None:
    mixed = signed_run(layer_types=["full_attention", layer] * 18, sliding_window=512)
    whole_bytes = needs_of(signed_run(), "f16").cache_bytes
    assert needs_of(mixed, "f16").cache_bytes == whole_bytes * (1 + share) / 2
