"""The same rows, through `trl.DPOTrainer` and through a run."""

import json
import math
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from costly_cases import exhaustive
from tiny_checkpoint import tiny_model, write_checkpoint
from token_builders import turns
from two_ranks import on_two_ranks

from p2pdiloco.errors import UserError
from p2pdiloco.learn import cross_entropy
from p2pdiloco.learn.parallel import Shards
from p2pdiloco.learn.prefix_tree import Tree
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.hardware.sharding import shard_model
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import AdapterSpec, RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.toml import parse_spec
from p2pdiloco.tasks.dpo import DpoTask
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors

TRIPLES = [
    ("The sky is", " blue.", " green, I think."),
    ("1+1=", "2", "22"),
    ("Hi", " you", " me"),
    ("Say a lot:", " no", " a lot" * 40),
]
ROWS: dict[str, list[dict[str, Any]]] = {
    "conversational": [
        {"prompt": turns(p), "chosen": turns(p, c)[1:], "rejected": turns(p, r)[1:]}
        for p, c, r in TRIPLES
    ],
    "conversational, implicit": [
        {"chosen": turns("a", "b", p, c), "rejected": turns("a", "b", p, r)} for p, c, r in TRIPLES
    ],
    "standard": [{"prompt": p, "chosen": c, "rejected": r} for p, c, r in TRIPLES],
    "standard, implicit": [{"chosen": p + c, "rejected": p + r} for p, c, r in TRIPLES],
}


def begun(
    folder: Path, form: str, is_second: bool, targets: tuple[str, ...] = (), kind: str = "llama"
) -> tuple[DpoTask, Any]:
    """Returns a run whose batch is all rows, and its first model."""
    base, adapter = (
        write_checkpoint(folder / "base", tiny_model(kind)),
        AdapterSpec(targets=targets),
    )
    if form == "standard":
        (base / "chat_template.jinja").unlink()
    if is_second:
        earlier = add_adapter(tiny_model(kind), adapter, 1)
        disturb(earlier)
        earlier.save_pretrained(folder / "earlier", save_embedding_layers=False)
        adapter = adapter.model_copy(update={"start": str(folder / "earlier")})
    (folder / "a.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in ROWS[form]))
    tree = {
        "name": "pairs",
        "task": "dpo",
        "model": {"checkpoint": str(base)},
        "adapter": adapter,
        "data": {"source": "files", "paths": ("a.jsonl",), "sequence_length": 64},
        "inner": {"batch_size": len(TRIPLES), "batch_divisor": 1, "dpo_beta": 0.2},
    }
    draft = with_defaults(RunSpec.model_validate(tree))
    return opened(build_run(Inputs(draft, folder), folder, is_kept=False).spec, folder)


def opened(spec: RunSpec, folder: Path) -> tuple[DpoTask, Any]:
    task = DpoTask(spec, RunFiles.in_directory(folder))
    set_weights(model := task.model(), spec, genesis_anchors(folder, spec))
    return task, model


def trained(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {name: each for name, each in model.named_parameters() if each.requires_grad}


def disturb(model: torch.nn.Module) -> None:
    generator = torch.Generator().manual_seed(0)
    for each in trained(model).values():
        each.data += 0.03 * torch.randn(each.shape, generator=generator)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "is_second"),
    [
        ("conversational", False),
        exhaustive("standard", False),
        exhaustive("conversational, implicit", False),
        exhaustive("standard, implicit", False),
        exhaustive("conversational", True),
    ],
)
def test_loss_gradient_and_accuracy_equal_the_trainer_s(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, form: str, is_second: bool
) -> None:
    from benchmarks.harness.finetuning.dpo_baseline import dpo_trainer  # trl takes seconds

    task, model = begun(tmp_path, form, is_second)
    trl = dpo_trainer(task, ROWS[form])
    theirs, batch = trl.model.train().get_base_model(), trl.data_collator(list(trl.train_dataset))
    for is_first_step in (True, False):
        theirs.load_state_dict(trained(model), strict=False)
        theirs.zero_grad()
        (expected := trl.compute_loss(trl.model, batch)).backward()
        assert (expected.item() == pytest.approx(math.log(2))) == is_first_step
        for fit, chunk in ((Fit("float32", 4), 1 << 20), (Fit("float32", 1, True), 1000)):
            monkeypatch.setattr(cross_entropy, "LOGIT_CHUNK_VALUES", chunk)
            loop = task.trainer(model, "a", "cpu", fit)
            model.zero_grad()
            rows = loop._draw()
            assert len(rows) < len(TRIPLES), "some pairs share a row"
            assert all(isinstance(part[0], Tree) for part, _ in loop._passes(rows))
            assert loop._accumulate(rows) == pytest.approx(expected.item(), abs=1e-5)
            ours, wanted = ({n: p.grad for n, p in trained(m).items()} for m in (model, theirs))
            torch.testing.assert_close(ours, wanted, atol=1e-5, rtol=1e-4)
        score, accuracy = task.score(model), trl._metrics["train"]["rewards/accuracies"][-1]
        assert score.nats_per_token == pytest.approx(expected.item(), abs=1e-5)
        assert score.accuracy == (0.5 if is_first_step else accuracy)
        disturb(model)


@pytest.mark.parametrize(
    ("is_second", "kind", "targets"),
    [
        exhaustive(False, "llama", ("embed_tokens", "q_proj", "lm_head")),
        (True, "llama", ("embed_tokens", "q_proj", "lm_head")),
        exhaustive(False, "mixtral", ()),
        exhaustive(True, "gpt2", ()),
    ],
)
def test_the_reference_stays_the_model_that_the_run_began_with(
    tmp_path: Path, is_second: bool, kind: str, targets: tuple[str, ...]
) -> None:
    task, model = begun(tmp_path, "conversational", is_second, targets, kind)
    objective, rows = task.objective(model.train()), [[pair] for pair in task.held_out]
    first, _ = objective.log_odds(rows)
    disturb(model)
    gain = objective.log_odds(rows)[0] - first
    assert gain.abs().max() > 0.1
    torch.testing.assert_close(objective.margins(rows)[0], task.spec.inner.dpo_beta * gain)


def _shards_learn_as_one_process(specs: dict[str, str]) -> None:
    for folder, text in specs.items():
        losses = []
        for is_sharded in (False, True):
            task, model = opened(RunSpec.model_validate_json(text), Path(folder))
            disturb(model)
            if is_sharded:
                shard_model(model, "cpu")
            loop = task.trainer(model, "a", "cpu", Fit("float32", 1))
            loop.parallelism = Shards() if is_sharded else loop.parallelism
            losses.append([loop.step().loss for _ in range(3)])
        assert losses[1] == pytest.approx(losses[0], abs=1e-4)


@pytest.mark.exhaustive
@pytest.mark.loopback
@pytest.mark.skipif(sys.platform != "linux", reason="the ranks are forked")
def test_shards_learn_as_one_process(tmp_path: Path) -> None:
    tasks = [begun(tmp_path / str(each), "conversational", each)[0] for each in (False, True)]
    specs = {str(task.files.root.parent): task.spec.model_dump_json() for task in tasks}
    on_two_ranks(_shards_learn_as_one_process, specs)


@pytest.mark.parametrize(
    ("line", "advice"),
    [('task = "dpo"', "--adapter lora"), ("inner.dpo_beta = 0.5", 'task = "dpo"')],
)
def test_a_spec_without_a_reference_is_refused(line: str, advice: str) -> None:
    with pytest.raises(UserError, match=advice):
        parse_spec(f'name = "a"\nmodel.checkpoint = "base"\n{line}', "a.toml")
