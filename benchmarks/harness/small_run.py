"""The tiny run of real swarms, with the default settings or with fixed rounds."""

from p2pdiloco.spec import RunSpec

NUM_FRAGMENTS = 3

_MODEL = """
name = "small"
[model.config]
model_type = "llama"
vocab_size = 256
hidden_size = 32
intermediate_size = 64
num_hidden_layers = 2
num_attention_heads = 2
tie_word_embeddings = true
[data]
sequence_length = 32
"""

SPEC = f"""{_MODEL}
[inner]
batch_size = 2
[sync]
term_merges = 2
"""
"""Leaves the algorithm to the defaults. Each spec ends in [sync], so that keys can be appended."""

TEXT_FILE = "text.txt"
SPEC_WITH_DATA = SPEC.replace("[data]", f'[data]\npaths = ["{TEXT_FILE}"]')
"""Carries shards, as users' runs do. A chaos swarm writes the file."""

FIXED_ROUNDS = f"""{_MODEL}
[inner]
batch_size = 2
optimizer = "adamw"
learning_rate = 0.003
schedule = "constant"
autoscale = false
[outer]
learning_rate = 0.5
momentum = 0.3
[sync]
adaptive = false
inner_steps = 8
num_fragments = {NUM_FRAGMENTS}
overlap_steps = 2
wire = "int8"
mix_wire = "int8"
merge = "rda"
keep_in_flight = 0.0
term_merges = 2
"""
"""Dense rounds of a fixed length, whose steps and bytes a test can count."""

SPECS = {"default": SPEC, "fixed": FIXED_ROUNDS}

ALGORITHMS = {
    SPEC: "muon, sparse, mean, adaptive, autoscaled",
    SPEC_WITH_DATA: "muon, sparse, mean, adaptive, autoscaled",
    FIXED_ROUNDS: "adamw, int8, rda, fixed",
}
"""The algorithm that each spec must resolve to."""


def require_algorithm(spec: RunSpec, expected: str = ALGORITHMS[SPEC]) -> None:
    """Fails unless the signed spec has this algorithm, so that no swarm falls back unnoticed."""
    parts = [spec.inner.optimizer, spec.sync.wire, spec.sync.merge]
    parts.append("adaptive" if spec.sync.adaptive else "fixed")
    parts += ["autoscaled"] if spec.rounds.autoscales else []
    found = ", ".join(parts)
    assert found == expected, f"expected a run of {expected}, got {found}"
