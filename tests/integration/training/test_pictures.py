"""A run with pictures computes what transformers does, from the owner's files to the export."""

import io
import json
import shutil
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from costly_cases import exhaustive
from peft import PeftModel
from PIL import Image
from tiny_checkpoint import write_checkpoint
from tiny_vlm import write_labelled_pictures, write_picture, write_vlm
from transformers import AutoModelForImageTextToText, AutoProcessor, AutoTokenizer

from p2pdiloco.data.image_chat.chat import load_picture
from p2pdiloco.data.image_chat.processor import PictureProcessor, without_video_part
from p2pdiloco.data.records import PictureExample
from p2pdiloco.data.sharding.row_formats import PictureRowFormat
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.hardware.devices import CPU
from p2pdiloco.models.memory.fit import TOWER_CACHE_BYTES, Fit, learner_bytes
from p2pdiloco.models.picture_tower import split_off_tower, tower_of
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco.spec.files import RunFiles, shard_name
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.pictures import PictureTask
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.member.provision.tokenize_process import update_shards
from p2pdiloco_daemon.owner.preflight.draft_check import try_draft
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest
from p2pdiloco_daemon.owner.preflight.report import Report
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.training.compute_options import require_servable

BASE, FIRST = Path("base"), Path("first")
PICTURE = {"type": "image"}
SIZES = [(32, 32), (96, 48), (30, 70), (64, 64)]

needs_torchvision = pytest.mark.skipif(not find_spec("torchvision"), reason="needs torchvision")
FAMILIES = [
    "idefics3",
    *(exhaustive(name) for name in ("gemma3", "qwen3_vl", "llava", "gemma4", "qwen2_5_vl")),
    pytest.param("mistral3", marks=[pytest.mark.exhaustive, needs_torchvision]),
]


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def turn(role: str, *parts: str | dict[str, str]) -> dict[str, Any]:
    content = [{"type": "text", "text": part} if isinstance(part, str) else part for part in parts]
    return {"role": role, "content": content}


def write_chats(path: Path = Path("chats.jsonl")) -> list[dict[str, Any]]:
    """Writes chats with a picture before and after the text, with two in turns, and with none."""
    for index, size in enumerate(SIZES):
        write_picture(Path(f"{index}.png"), index, size)
    first = [turn("user", PICTURE, "What is this?"), turn("assistant", "Red")]
    second = [turn("user", "And this?", PICTURE), turn("assistant", "Green and Blue")]
    rows = [
        {"messages": first, "images": ["0.png"]},
        {"messages": second, "images": ["1.png"]},
        {"messages": first + second, "images": ["2.png", "3.png"]},
        {"messages": [turn("user", "Hello"), turn("assistant", "Hi")], "images": []},
    ]
    path.write_text("\n".join(map(json.dumps, rows)))
    return rows


def start(
    path: Path = Path("chats.jsonl"), length: int = 256, **keys: Any
) -> tuple[PictureTask, Report]:
    """Checks and builds the run of the checkpoint in BASE."""
    data = DataSpec(**{"source": "files", "paths": (str(path),), "sequence_length": length, **keys})
    draft = fine_tuning("a", str(BASE), DataSpec(), AdapterSpec())
    draft = with_defaults(draft.model_copy(update={"task": "pictures", "data": data}))
    checked = try_draft(CheckRequest(draft=draft, directory=FIRST))
    task = open_task(draft.with_genesis(checked.genesis), RunFiles.in_directory(FIRST))
    assert isinstance(task, PictureTask)
    return task, checked.report


def start_table(table: Path, **keys: Any) -> tuple[PictureTask, Report]:
    return start(table, image_column="file_name", completion_column="label", **keys)


def trained_anchors(task: PictureTask) -> list[np.ndarray]:
    """Both halves of the adapter are other than zero, so that both have a gradient."""
    rng = np.random.default_rng(0)
    first = genesis_anchors(FIRST, task.spec)
    return [each + rng.normal(0, 0.05, len(each)).astype(np.float32) for each in first]


def processor_in(folder: Path) -> Any:
    with without_video_part():
        return AutoProcessor.from_pretrained(folder, backend="pil", video_processor={})


def inputs_of_transformers(row: dict[str, Any], processor: Any, side_max: int) -> dict[str, Any]:
    """Processes a chat with the checkpoint's own template, and labels the assistant's turns."""
    template = json.loads((BASE / "chat_template.json").read_text())["chat_template"]
    jpegs = (load_picture(Path(name), side_max).jpeg for name in row["images"])
    images = iter([Image.open(io.BytesIO(jpeg)) for jpeg in jpegs])
    messages = json.loads(json.dumps(row["messages"]))
    for part in (part for message in messages for part in message["content"]):
        if part == PICTURE:
            part["image"] = next(images)

    def processed(count: int, **options: bool) -> dict[str, Any]:
        how = {"tokenize": True, "return_dict": True, "return_tensors": "pt", **options}
        return dict(processor.apply_chat_template(messages[:count], template, **how))

    inputs = processed(len(messages))
    labels = torch.full_like(inputs["input_ids"], -100)
    for index in range(1, len(messages), 2):
        begin = processed(index, add_generation_prompt=True)["input_ids"].shape[1]
        end = processed(index + 1)["input_ids"].shape[1]
        labels[0, begin:end] = inputs["input_ids"][0, begin:end]
    return inputs | {"labels": labels}


class _OneBatch:
    cursor = 0

    def __init__(self, examples: list[PictureExample]) -> None:
        self._examples = examples

    def next_batch(self, batch_size: int) -> list[PictureExample]:
        return self._examples


def first_step(task: PictureTask, model: Any) -> tuple[float, dict[str, torch.Tensor]]:
    """Returns the loss and the gradient of a learner's step on all examples, three at a time."""
    gradients = {}
    for name, weight in model.named_parameters():
        if weight.requires_grad:
            weight.register_post_accumulate_grad_hook(
                lambda each, name=name: gradients.update({name: each.grad.clone()})
            )
    spec, stream = task.spec, _OneBatch(list(task.stored_examples()))
    how = {"fit": Fit("float32", 3), "objective": task.objective(model)}
    return InnerLoop(model, stream, spec.inner, fragments_of(spec), **how).step().loss, gradients


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_loss_gradient_and_answers_are_those_of_transformers(family: str) -> None:
    write_vlm(BASE, family)
    rows = write_chats()
    task, report = start()
    assert report.data and report.data.num_examples == len(rows)
    assert not any(
        "vis" in name or "proj" in name.split(".")[1] for name in task.spec.genesis.tensor_names
    )
    anchors = trained_anchors(task)
    for name in ("adapter", "merged"):
        Path(name).mkdir()
        task.export(anchors, Path(name), adapter_only=name == "adapter")

    base = AutoModelForImageTextToText.from_pretrained(BASE)
    reference = PeftModel.from_pretrained(base, "adapter", is_trainable=True)
    processor, side_max = processor_in(Path("adapter")), task.processor.settings.side_max
    batches = [inputs_of_transformers(row, processor, side_max) for row in rows]
    counts = [int((batch["labels"] != -100).sum()) for batch in batches]
    losses = [reference(**batch).loss for batch in batches]
    expected = sum(loss * count for loss, count in zip(losses, counts, strict=True)) / sum(counts)
    expected.backward()

    model = task.model()
    set_weights(model, task.spec, anchors)
    assert task.score(model).nats_per_token == pytest.approx(expected.item(), rel=1e-5)

    merged = AutoModelForImageTextToText.from_pretrained("merged")
    assert merged(**batches[2]).loss.item() == pytest.approx(losses[2].item(), rel=1e-4)
    asked = inputs_of_transformers(rows[1], processor, side_max)
    length = int((asked.pop("labels")[0] != -100).int().argmax())
    asked = {k: v[:, :length] if "ids" in k and v.ndim == 2 else v for k, v in asked.items()}
    del asked["attention_mask"]
    prompt = next(each for each in task.prompts() if "And this?" in each.text)
    assert list(prompt.tokens) == asked["input_ids"][0].tolist()
    written = merged.generate(**asked, max_new_tokens=4, do_sample=False)[0, length:]
    answer, _ = task.answer(model, replace(prompt, answer_tokens_max=4), time_s=600)
    assert answer == processor.decode(written, skip_special_tokens=True)
    assert task.answer(model, replace(task.general_prompt(), answer_tokens_max=2), time_s=600)
    assert len(task.general_losses(model)) == 20

    loss, gradients = first_step(task, model)
    assert loss == pytest.approx(expected.item(), rel=1e-5)
    theirs = {name: each.grad for name, each in base.named_parameters() if each.requires_grad}
    assert gradients.keys() == theirs.keys()
    for name, gradient in gradients.items():
        assert torch.dist(gradient, theirs[name]) <= 1e-4 * theirs[name].norm(), name


@pytest.mark.slow
def test_the_tower_sees_a_picture_once_while_its_cache_has_room() -> None:
    write_vlm(BASE)
    write_chats()
    task, _ = start()
    room_for_two = 2 * (4096 + 4 * 64 * 4)
    for cache_bytes, num_passes in ((TOWER_CACHE_BYTES, 4), (room_for_two, 4 + 2 + 2)):
        model = load_checkpoint(str(BASE), keeps_towers=True)
        split_off_tower(model, task.processor, cache_bytes)
        scores = {task.score(model).nats_per_token for _ in range(3)}
        assert len(scores) == 1
        assert tower_of(model).num_passes == num_passes


@pytest.mark.slow
def test_the_memory_plan_counts_the_tower_its_pass_and_its_cache() -> None:
    write_vlm(BASE)
    write_chats()
    spec = start()[0].spec
    whole = AutoModelForImageTextToText.from_pretrained(BASE)
    tower = spec.footprint.tower
    assert spec.footprint.num_frozen_parameters == whole.num_parameters()
    assert 0 < tower.fused_pass_bytes <= tower.unfused_pass_bytes

    def needed_bytes(footprint_tower: object) -> int:
        footprint = spec.footprint.model_copy(update={"tower": footprint_tower})
        manifest = spec.manifest.model_copy(update={"footprint": footprint})
        genesis = spec.genesis.model_copy(update={"manifest": manifest})
        return learner_bytes(spec.model_copy(update={"genesis": genesis}), Fit("float32", 1), CPU)

    assert needed_bytes(tower) >= needed_bytes(None) + TOWER_CACHE_BYTES
    large = tower.model_copy(update={"fused_pass_bytes": 10**10})
    assert needed_bytes(large) > 10**10


@pytest.mark.slow
def test_a_chat_is_cut_between_its_pictures_but_never_inside_one() -> None:
    write_vlm(BASE)
    write_chats()
    task, _ = start()
    longest = max(task.stored_examples(), key=lambda each: len(each.tokens))
    slots = np.flatnonzero(longest.tokens == task.tokenizer.convert_tokens_to_ids("<image>"))
    second_picture = int(slots[4])

    task, _ = start(length=second_picture - 1)
    assert sorted(len(each.pictures) for each in task.stored_examples()) == [0, 1, 1, 1]

    task, report = start(length=second_picture + 2)
    assert len(task.stored_examples()) == 3
    assert "ends inside a picture: chats.jsonl, line 3" in "\n".join(report.data.files.problems())


@pytest.mark.exhaustive
def test_rows_are_copies_only_if_their_pictures_are() -> None:
    write_vlm(BASE)
    table = write_labelled_pictures(Path("colours"), 210)
    task, report = start_table(table)
    assert (report.data.num_examples, report.data.num_held_out) == (206, 4)

    rows = table.read_text().splitlines()
    table.write_text("\n".join(rows + rows[1:]))
    task, report = start_table(table)
    trained = {each.pictures for each in task.stored_examples()}
    assert report.data.num_copies and trained.isdisjoint(each.pictures for each in task.held_out)

    table.write_text("\n".join(rows))
    validation = write_labelled_pictures(Path("others"), 6, first_seed=208)
    _, report = start_table(table, eval_paths=(str(validation.parent),))
    assert (report.data.num_examples, report.data.num_held_out) == (208, 6)


@pytest.mark.slow
def test_a_hostile_shard_is_refused() -> None:
    write_vlm(BASE)
    write_chats()
    task, _ = start()
    model, form = task.model(), PictureRowFormat(2)
    example = next(each for each in task.stored_examples() if len(each.pictures) == 1)

    row = form.encode(example)
    damaged = [row[:3], row[:-1], row + b"x", row[:4] + b"\xff" * 4 + row[8:], bytes(4) + row[4:]]
    for index, each in enumerate(damaged):
        Shard.write(path := Path(f"{index}.shard"), form.header, [row, each])
        with pytest.raises(StoreError, match="is damaged"):
            Shard(path)

    def saved(side: int, kind: str) -> bytes:
        Image.new("RGB", (side, side)).save(file := io.BytesIO(), kind)
        return file.getvalue()

    for picture in (b"", example.pictures[0][:-200], saved(32, "PNG"), saved(33, "JPEG")):
        with pytest.raises(StoreError, match="not a valid JPEG"):
            task.objective(model).loss([[replace(example, pictures=(picture,))]])
    for pictures in ((), example.pictures * 2):
        with pytest.raises(StoreError, match="4 tokens for its pictures"):
            task.objective(model).loss([[replace(example, pictures=pictures)]])


@pytest.mark.slow
def test_a_member_makes_shards_of_its_own_pictures() -> None:
    write_vlm(BASE)
    write_chats()
    task, _ = start(source="own")
    shutil.rmtree(BASE)
    data = task.spec.data.model_copy(update={"paths": (str(Path("chats.jsonl").absolute()),)})
    update_shards(data, "pictures", task.files, lambda *_: None)
    assert sum(len(each.pictures) for each in Shard(task.files.data / shard_name(0))) == 4


@pytest.mark.slow
def test_gguf_and_the_api_say_before_the_training_that_they_take_no_pictures() -> None:
    write_vlm(BASE)
    write_chats()
    task, report = start()
    assert "--gguf is not for a run with pictures" in "\n".join(report.lines())
    assert "<image>*4" in report.data.sample
    with pytest.raises(UserError, match="an API that takes no pictures"):
        require_servable(task.spec)


@pytest.mark.skipif(bool(find_spec("torchvision")), reason="torchvision is installed")
def test_a_processor_that_needs_torchvision_is_refused_with_the_install_line() -> None:
    write_vlm(BASE, "mistral3")
    write_chats()
    with pytest.raises(UserError, match=r"needs torchvision.* install .*torchvision$"):
        start()


def test_new_recognizes_chats_and_tables_with_pictures() -> None:
    write_vlm(BASE)
    write_chats()
    assert main(["new", "chats.toml", "--model", str(BASE), "--data", "chats.jsonl"]) == 0
    draft = read_spec_file(Path("chats.toml"))
    assert draft.task == "pictures" and draft.adapter

    write_labelled_pictures(Path("colours"), 12)
    assert main(["new", "table.toml", "--model", str(BASE), "--data", "colours"]) == 0
    data = read_spec_file(Path("table.toml")).data
    assert (data.image_column, data.completion_column) == ("file_name", "label")
    assert data.question == "What is in this picture?"


def test_a_model_without_a_tower_is_told_apart(capsys: pytest.CaptureFixture[str]) -> None:
    write_checkpoint(BASE)
    write_chats()
    for data in ("chats.jsonl", str(write_labelled_pictures(Path("colours"), 12))):
        assert main(["train", "--model", str(BASE), "--data", data]) == 2
        assert "the data has pictures, but base reads only text" in capsys.readouterr().err
    with pytest.raises(UserError, match="need a vision-language model"):
        start()


@pytest.mark.parametrize("name", ["processor_config.json", "audio_tokenizer_config.json"])
def test_a_processor_that_names_a_second_model_is_refused(name: str, tmp_path: Path) -> None:
    folder = write_vlm(tmp_path / "model")
    second: dict[str, Any] = {
        "audio_tokenizer_class": "LlamaForCausalLM",
        "audio_tokenizer_name_or_path": str(write_checkpoint(tmp_path / "second")),
    }
    if name == "processor_config.json":
        second = json.loads((folder / name).read_text()) | {"audio_tokenizer": second}
    (folder / name).write_text(json.dumps(second))
    with pytest.raises(UserError, match="names an audio tokenizer"):
        PictureProcessor(AutoTokenizer.from_pretrained(folder))
