"""Each family takes the CPU's step on a card, and an old card computes a common prefix once."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from costly_cases import exhaustive_but

from benchmarks.harness.families import FAMILIES
from benchmarks.harness.null_gpu.cards import CARDS, environment
from benchmarks.harness.planned_step import loop_of, run_of
from p2pdiloco.models.memory.fit import Fit

pytestmark = pytest.mark.slow

COUNT_TOKENS = """
import json, sys
from exact_steps import adapted, chats, loop_of
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.memory.fit import Fit

model = adapted(load_checkpoint(sys.argv[1], "4bit", "cuda"))
loop = loop_of(model, chats(200, [21] * 8), Fit("4bit", 8))
loop.step()
counts = []
embedding = model.get_input_embeddings()
embedding.register_forward_pre_hook(lambda _, inputs: counts.append(inputs[0].numel()))
loop.step()
print(json.dumps([sum(counts), embedding.weight.device.type, sorted(loop.remarks)]))
"""


@pytest.mark.parametrize("kind", exhaustive_but(FAMILIES, "qwen4_moe_text"))
def test_a_step_in_4_bits_has_the_loss_of_the_cpu(kind: str, tmp_path: Path) -> None:
    FAMILIES[kind].model().save_pretrained(tmp_path)
    spec, fit = run_of(tmp_path, 32), Fit("4bit", 2, gradient_checkpointing=True)
    on_card, on_cpu = (loop_of(spec, fit, [32, 20], device) for device in ("cuda", "cpu"))
    for _ in range(2):
        assert on_card.step().loss == pytest.approx(on_cpu.step().loss, abs=0.01)


def test_a_2060_computes_a_common_system_message_once(tmp_path: Path) -> None:
    settings = {"initializer_range": 0.1, "tie_word_embeddings": False}
    FAMILIES["qwen3"].model(**settings).save_pretrained(tmp_path)
    variables = os.environ | environment(CARDS["2060"]) | {"PYTHONPATH": _with_own_path()}
    answer = subprocess.check_output([sys.executable, "-c", COUNT_TOKENS, tmp_path], env=variables)
    assert json.loads(answer) == [200 + 8 * 20, "cpu", []]


def _with_own_path() -> str:
    """Returns a path on which a child finds the tests' support, and the null GPU's values."""
    return os.pathsep.join(filter(None, sys.path))
