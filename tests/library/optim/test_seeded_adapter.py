"""An untrained adapter follows from the seed, exactly as the protocol's reference says."""

import hashlib
import math
import struct

import numpy as np
import pytest
from blake3 import blake3
from checkpoint_kinds import TEXT_MODELS
from tiny_checkpoint import tiny_model

from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.presets import trained_parameters
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.seeded_adapter import seeded_anchor
from p2pdiloco.spec import AdapterSpec, ModelSpec, RunSpec

RUN = RunSpec(name="a", seed=7, model=ModelSpec(checkpoint="b"), adapter=AdapterSpec())
UNIFORM = "q.lora_A.default.weight"
NORMAL = "e.lora_embedding_B.default"
SHAPES = {
    UNIFORM: (8, 11008),
    "q.lora_B.default.weight": (5, 8),
    "e.lora_embedding_A.default": (8, 3),
    NORMAL: (9000, 8),
}


def derive(shapes: dict[str, tuple[int, ...]], spec: RunSpec = RUN) -> Vector | None:
    return seeded_anchor(spec, plan_fragments(shapes, 1, ())[0])


def words_of(name: str, form: str) -> list[tuple[int, ...]]:
    """Returns the integers behind each of a tensor's values."""
    stream = blake3(b"adapter" + RUN.seed.to_bytes(8, "little") + name.encode())
    num_bytes = math.prod(SHAPES[name]) * struct.calcsize(form)
    return list(struct.iter_unpack(form, stream.digest(num_bytes)))


def float32(value: float) -> float:
    return struct.unpack("<f", struct.pack("<f", value))[0]


def test_the_values_never_change() -> None:
    digest = hashlib.sha256(derive(SHAPES).astype("<f4")).hexdigest()
    assert digest == "7dce742b3996b36fa1782760ce652ef240a48b5e6320d31b5c32b84a9bbcd9c8"


def test_the_formulas_of_the_reference_give_the_same_bits_without_numpy() -> None:
    scale = float32(1 / math.sqrt(11008) / 2**24)
    uniform = [float32((2 * (word // 256) + 1) * scale) for (word,) in words_of(UNIFORM, "<i")]
    normal = [(sum(terms) + 24) / 2**17 for terms in words_of(NORMAL, "<48h")]
    assert derive(SHAPES).tolist() == [0.0] * 24 + normal + uniform + [0.0] * 40


@pytest.mark.parametrize(
    ("kind", "targets"),
    [("gpt2", ()), ("qwen3_moe", ()), ("llama", ("embed_tokens", "lm_head", "down_proj"))],
)
def test_each_matrix_has_the_distribution_that_peft_gives_it(
    kind: str, targets: tuple[str, ...]
) -> None:
    model = tiny_model(kind, **TEXT_MODELS.get(kind, {}) | {"tie_word_embeddings": False})
    add_adapter(model, AdapterSpec(rank=1024, targets=targets), 0)
    levels = np.linspace(0.02, 0.98, 25)
    for name, matrix in trained_parameters(model).items():
        theirs = np.quantile(matrix.detach().numpy(), levels)
        ours = np.quantile(derive({name: tuple(matrix.shape)}), levels)
        assert np.abs(ours - theirs).max() <= 0.04 * theirs.max(), name


@pytest.mark.parametrize("adapter", [None, AdapterSpec(start="earlier")])
def test_weights_that_the_owner_brings_are_not_derived(adapter: AdapterSpec | None) -> None:
    assert derive(SHAPES, RUN.model_copy(update={"adapter": adapter})) is None


@pytest.mark.parametrize(
    "name", ["classifier.modules_to_save.default.bias", "q.lora_magnitude_vector.default.weight"]
)
def test_a_fragment_with_any_other_tensor_is_not_derived(name: str) -> None:
    assert derive(SHAPES | {name: (5,)}) is None
