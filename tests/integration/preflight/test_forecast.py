"""The check forecasts a run from updates that stand for the whole data."""

import json
import time
from pathlib import Path

import pytest
import torch
from tiny_checkpoint import write_checkpoint

from benchmarks.harness.families import FAMILIES
from benchmarks.harness.finetuning.forecast import printed_forecast
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.recipes import with_defaults
from p2pdiloco.recipes.drafts import fine_tuning
from p2pdiloco.spec import AdapterSpec, DataSpec, EndSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.toml import with_keys
from p2pdiloco.tasks import open_task
from p2pdiloco_daemon.owner.preflight.draft_check import try_draft
from p2pdiloco_daemon.owner.preflight.first_step import CHECK_NODE, ShortStream, Updates
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest, Hardware, OwnNode
from p2pdiloco_daemon.owner.preflight.report import Checked
from p2pdiloco_daemon.owner.preflight.summary import summary_rows
from p2pdiloco_daemon.training.learner.answers import time_token

CHATS = DataSpec(source="files", paths=("chats.jsonl",))
LORA = with_defaults(fine_tuning("a", "base", CHATS, AdapterSpec(), 128))
DRAFT = LORA.model_copy(update={"end": EndSpec(epochs=1)})
ELAPSED_S = 100


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkpoint, and chats of which every fourth is far longer than the others."""
    folder = tmp_path_factory.mktemp("owner")
    write_checkpoint(folder / "base")
    with (folder / "chats.jsonl").open("w") as file:
        for number in range(120):
            question = {"role": "user", "content": str(number)}
            answer = {"role": "assistant", "content": "7" * (1 if number % 4 else 80)}
            print(json.dumps({"messages": [question, answer]}), file=file)
    return folder


@pytest.fixture(scope="module")
def checked(folder: Path) -> Checked:
    request = CheckRequest(
        draft=DRAFT,
        base=folder,
        directory=folder / "run",
        num_members=3,
        hardware=Hardware(node=OwnNode(num_threads=2)),
        began_at=time.time() - ELAPSED_S,
    )
    return Checked.model_validate_json(try_draft(request).model_dump_json())


def test_the_forecast_begins_at_the_command_and_is_for_the_owners_threads(checked: Checked) -> None:
    assert checked.report.time.alone.before_s > ELAPSED_S
    summary = summary_rows(checked.report, DRAFT)["time"]
    assert "on 2 threads" in summary and "with 3 such members" in summary
    assert "until the model is saved and evaluated" in summary
    assert "plus any wait for friends" in summary


def test_an_owner_who_does_not_train_gets_no_time_of_this_machine(checked: Checked) -> None:
    assert summary_rows(checked.report, DRAFT, trains_here=False)["time"].startswith("unknown")


def test_the_benchmark_reads_the_forecast_that_is_printed(checked: Checked) -> None:
    output = "\n".join(checked.report.lines())
    for each in (checked.report.time.alone, checked.report.time.together):
        for phase, seconds in printed_forecast(output, each.num_members).items():
            assert seconds == pytest.approx(getattr(each, phase), rel=0.05, abs=1)


@pytest.mark.parametrize("length", [32, 256])
def test_a_short_a_long_and_a_cut_example_forecast_the_same_batch(
    folder: Path, checked: Checked, length: int
) -> None:
    """The clock counts the tokens that the model reads, so there is time for no third update."""
    spec = DRAFT.with_genesis(checked.genesis)
    single = spec.model_copy(update={"inner": spec.inner.model_copy(update={"batch_size": 1})})
    task = open_task(single, RunFiles.in_directory(folder / "run"))
    model = task.model()
    trainer = task.trainer(model, CHECK_NODE, "cpu", Fit("float32", 1))
    stream = ShortStream(task, model, length, has_overhead=False)
    trainer.stream = stream
    trainer.step()
    read: list[int] = []

    def count(_: object, inputs: tuple[torch.Tensor]) -> None:
        read.append(inputs[0].numel())

    model.get_input_embeddings().register_forward_pre_hook(count)
    data = checked.report.data
    mean_batch = spec.inner.batch_size * data.num_tokens / data.num_examples
    first_update_s = 10 * mean_batch
    updates = Updates(trainer, 1, stream, lambda: sum(read) + (first_update_s if read else 0))
    for _ in range(12):
        loss, timed = updates.test_and_time(spec.inner.batch_size, 0.0)
        assert loss > 0 and timed.step_s == pytest.approx(mean_batch, rel=0.25)
    assert len(read) == 2 * 12 and max(read) <= length
    assert length < 100 or max(read) > 3 * min(read)


@pytest.mark.exhaustive
@pytest.mark.parametrize("strategy", ["diloco", "gossip", "factored"])
def test_every_strategy_has_a_forecast(strategy: str, folder: Path, tmp_path: Path) -> None:
    draft = fine_tuning("a", "base", CHATS, AdapterSpec(), 128)
    draft = with_keys(draft, {"sync.strategy": strategy, "end.epochs": 9}, "the test")
    request = CheckRequest(draft=with_defaults(draft), base=folder, directory=tmp_path)
    forecast = try_draft(request).report.time
    assert 0 < forecast.together.training_s < forecast.alone.training_s


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", FAMILIES)
def test_every_family_takes_a_pass_over_one_token(kind: str) -> None:
    assert time_token(FAMILIES[kind].model(), iter([0, 9, 10, 12]).__next__) == 2
