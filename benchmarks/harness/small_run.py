"""The tiny run of real swarms, with today's settings and each release's."""

from p2pdiloco.spec import DEFAULTS, RunSpec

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

SPEC = f"""defaults = "{DEFAULTS}"{_MODEL}
[inner]
batch_size = 2
[sync]
term_merges = 2
"""
"""Leaves the algorithm to the defaults. Each spec ends in [sync], so that keys can be appended."""

TEXT_FILE = "text.txt"
SPEC_WITH_DATA = SPEC.replace("[data]", f'[data]\npaths = ["{TEXT_FILE}"]')
"""Carries shards, as users' runs do. A chaos swarm writes the file."""

SPEC_0_2 = f"""{_MODEL}
[inner]
batch_size = 2
optimizer = "muon"
muon_learning_rate = 0.02
learning_rate = 0.0012
schedule = "constant"
[outer]
learning_rate = 0.7
momentum = 0.0
[sync]
adaptive = true
inner_steps = 3
num_fragments = {NUM_FRAGMENTS}
merge = "senders"
wire = "sparse"
error_decay = 0.97
error_lookahead = 0.25
keep_in_flight = 0.75
term_merges = 2
"""

SPEC_0_1 = f"""{_MODEL}
[inner]
batch_size = 2
[sync]
inner_steps = 8
num_fragments = {NUM_FRAGMENTS}
term_merges = 2
"""

SPECS = {"new": SPEC, "0.2.0": SPEC_0_2, "0.1.0": SPEC_0_1}

ALGORITHMS = {
    SPEC: "protocol 11: muon, sparse, mean, adaptive, autoscaled",
    SPEC_WITH_DATA: "protocol 12: muon, sparse, mean, adaptive, autoscaled",
    SPEC_0_2: "protocol 4: muon, sparse, senders, adaptive",
    SPEC_0_1: "protocol 4: adamw, int8, rda, fixed",
}
"""The algorithm that each spec must resolve to."""


def require_algorithm(spec: RunSpec, expected: str = ALGORITHMS[SPEC]) -> None:
    """Fails unless the signed spec has this algorithm, so that no swarm falls back unnoticed."""
    parts = [spec.inner.optimizer, spec.sync.wire, spec.sync.merge]
    parts.append("adaptive" if spec.sync.adaptive else "fixed")
    parts += ["autoscaled"] if spec.rounds.autoscales else []
    found = f"protocol {spec.protocol_version}: {', '.join(parts)}"
    assert found == expected, f"expected a run of {expected}, got {found}"
