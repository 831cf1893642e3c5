"""A run on each family of the manual's table has the loss of transformers."""

from pathlib import Path

import numpy as np
import pytest
import torch
from costly_cases import exhaustive, exhaustive_but
from tiny_checkpoint import tiny_model, write_chats, write_checkpoint
from transformers import PreTrainedModel

from benchmarks.harness.families import FAMILIES
from p2pdiloco.learn.packing import objection_to_packing
from p2pdiloco.models.experts import balancing_coefficient
from p2pdiloco.models.frozen_base.frozen_ends import lookup_tables
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.memory.fit import Device, Preferences
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec, ModelSpec, RlSpec, RunSpec, SyncSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.owner.preflight.draft_check import try_draft
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest


def start(model: PreTrainedModel, folder: Path) -> tuple[Task, str]:
    """Returns a LoRA run on chats, and the warnings of `check`."""
    write_checkpoint(folder / "base", model)
    write_chats(folder / "chats.jsonl")
    data = DataSpec(source="files", paths=(str(folder / "chats.jsonl"),), sequence_length=128)
    base = ModelSpec(checkpoint=str(folder / "base"))
    draft = with_defaults(RunSpec(name="a", model=base, adapter=AdapterSpec(), data=data))
    checked = try_draft(CheckRequest(draft=draft, directory=folder / "run"))
    task = open_task(draft.with_genesis(checked.genesis), RunFiles.in_directory(folder / "run"))
    return task, "\n".join(checked.report.warnings)


@pytest.mark.slow
@pytest.mark.parametrize("kind", exhaustive_but(FAMILIES, "gpt_oss"))
def test_a_step_has_the_loss_of_transformers(kind: str, tmp_path: Path) -> None:
    family = FAMILIES[kind]
    task, _ = start(theirs := family.model(initializer_range=0.1), tmp_path)
    fit = plan_fit(task.spec, Device(1 << 32), Preferences())
    assert fit.budget, "its passes were measured"
    result, nats = task.trainer(task.model(), "a", "cpu", fit).step(), 0.0
    for each in task.batches("a").next_batch(task.spec.inner.batch_size):
        labels = torch.tensor(np.where(each.is_target, each.tokens, -100))[None]
        loss = theirs(torch.tensor(each.tokens)[None], labels=labels, use_cache=False).loss
        nats += each.num_targets * loss.item()
    assert result.loss == pytest.approx(nats / result.tokens, abs=1e-4)
    assert (objection_to_packing(theirs) is None) == family.packs
    assert (theirs.config._attn_implementation == "sdpa") == family.fuses_attention
    num_table_values = sum(table.weight.numel() for table in lookup_tables(theirs).values())
    assert config_sizes(task.spec).num_table_values == pytest.approx(num_table_values, rel=0.05)


@pytest.mark.slow
def test_a_config_that_asks_keeps_the_balancing_loss_with_a_warning(tmp_path: Path) -> None:
    task, warnings = start(FAMILIES["gpt_oss"].model(output_router_logits=True), tmp_path)
    assert balancing_coefficient(task.model()) == 0.9 and "0.9 times the routers'" in warnings


@pytest.mark.parametrize(
    ("kind", "falls_back"), [("stablelm", True), exhaustive("llama", False)], ids=str
)
def test_rl_on_the_fallback_engine_is_announced(
    kind: str, falls_back: bool, tmp_path: Path
) -> None:
    base = ModelSpec(checkpoint=str(write_checkpoint(tmp_path / "base", tiny_model(kind))))
    draft = with_defaults(
        RunSpec(
            name="a",
            model=base,
            adapter=AdapterSpec(),
            data=DataSpec(sequence_length=128),
            sync=SyncSpec(num_fragments=1),
            rl=RlSpec(),
        )
    )
    checked = try_draft(CheckRequest(draft=draft, directory=tmp_path / "run"))
    assert ("transformers' own cache" in "\n".join(checked.report.warnings)) == falls_back
