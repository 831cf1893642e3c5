"""Models of real size fit their cards, by torch's own allocator. No value is computed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from costly_cases import exhaustive
from tiny_checkpoint import write_checkpoint

from benchmarks.harness.devices import null_rl, null_steps
from benchmarks.harness.devices.cards import null_card
from benchmarks.harness.devices.real_sizes import MODELS, write_zeros
from benchmarks.harness.families import FAMILIES
from benchmarks.harness.null_gpu.cards import CARDS, environment
from p2pdiloco.models.memory.fit import RESERVED_VRAM_BYTES

pytestmark = pytest.mark.slow

SAMPLE = """
import sys
from unittest.mock import patch

from transformers import GenerationMixin

from benchmarks.harness.devices.null_steps import without_values
from benchmarks.harness.null_gpu.counters import counting
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.workflows.export import generate

# Whether an answer has ended is a value on the card, too.
one_token = patch.object(GenerationMixin, "_has_unfinished_sequences", side_effect=[True, False])
with without_values(), patch.object(generate, "probe_logits"), one_token, counting() as counts:
    status = main(["sample", sys.argv[1], "--prompt", "Hello", "--tokens", "1", "--temperature=0"])
sys.exit(status or not counts.launches_of("gemm_4bit"))
"""


@pytest.fixture(scope="module")
def qwen(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Qwen3-8B, with the tokenizer of a tiny model."""
    folder = write_checkpoint(tmp_path_factory.mktemp("base"))
    (folder / "model.safetensors").unlink()
    return write_zeros(folder, "Qwen3-8B")


@pytest.mark.parametrize(
    ("card", "length", "is_wsl", "precision"),
    [
        ("4060", 5800, False, "4bit"),
        exhaustive("4060", 5800, True, "4bit"),
        exhaustive("4060", 8000, False, "4bit"),
        exhaustive("3090", 8000, False, "bf16"),
    ],
)
def test_a_plan_has_room_for_its_longest_chat_and_offloads_no_short_one(
    card: str, length: int, is_wsl: bool, precision: str, qwen: Path
) -> None:
    case = null_steps.Case(
        base=qwen,
        length_max=length,
        card=CARDS[card],
        batches=[[1000], [length // 3, length // 5], [length, length]],
        is_wsl=is_wsl,
    )
    outcome = null_steps.run(case)
    assert outcome.fit.precision == precision and not outcome.num_out_of_memory
    assert outcome.allocator_bytes <= CARDS[card].free_bytes - RESERVED_VRAM_BYTES
    short, _, long = outcome.steps
    assert short.to_host_bytes < 10**6 < long.to_host_bytes
    assert sum(step.pinned_bytes for step in outcome.steps) <= outcome.plan_ram_bytes
    assert outcome.fit.num_streamed_layers or short.num_waits <= 10


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", MODELS)
def test_the_default_plan_of_each_model_takes_its_longest_chats(name: str, tmp_path: Path) -> None:
    gib, config = MODELS[name]
    case = null_steps.Case(
        base=write_zeros(tmp_path, name),
        length_max=2048,
        card=null_card(gib),
        batches=[[700, 500, 300, 100], [2048, 2048]],
        packs=FAMILIES[config["model_type"]].packs,
    )
    outcome = null_steps.run(case)
    assert not outcome.num_out_of_memory
    assert outcome.allocator_bytes <= case.card.free_bytes - RESERVED_VRAM_BYTES


@pytest.mark.exhaustive
@pytest.mark.parametrize(("name", "gib"), [("Qwen3-4B", 8), ("Qwen3-8B", 12)])
def test_a_gaming_card_generates_twelve_answers_at_once_and_learns_from_them(
    name: str, gib: int, tmp_path: Path
) -> None:
    base = write_zeros(tmp_path, name)
    card = null_card(gib)
    outcome = null_rl.run(null_rl.Case(base=base, length=1280, card=card))
    assert outcome.num_rows >= 12 and not outcome.num_out_of_memory
    assert outcome.allocator_bytes <= card.free_bytes - RESERVED_VRAM_BYTES


def test_sample_runs_qwen3_8b_on_the_card_that_trained_it(qwen: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", SAMPLE, qwen],
        env=os.environ | environment(CARDS["4060"], has_values=False),
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    assert "rounded to 4bit, to fit the memory of cuda" in done.stderr
