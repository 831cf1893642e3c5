"""The task vision, from `new` to an export that transformers' `pipeline` loads."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from image_builders import CLASSES, photo, write_photos
from PIL import Image
from safetensors.torch import load_file

from benchmarks.harness.daemons import Daemon, NodeProcess, wait_until
from p2pdiloco.data.records import ImageExample
from p2pdiloco.errors import UserError
from p2pdiloco.learn.image_loop import ImageLoop, augmented
from p2pdiloco.models.memory.fit import Device, Fit, Preferences
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec.files import RunFiles, listed
from p2pdiloco.spec.toml import parse_spec, read_spec_file
from p2pdiloco.tasks.vision import VisionTask
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.member.provision.child_calls import FirstStatesRequest
from p2pdiloco_daemon.member.provision.first_states_process import write_first_states
from p2pdiloco_daemon.member.provision.tokenize_process import update_shards
from p2pdiloco_daemon.owner.preflight.draft_check import try_draft
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.training.learner.answers import answers_of


def write_checkpoint(folder: Path, kind: str, labels: tuple[str, ...]) -> Path:
    """A tiny classifier with the processor that the well-known ones of its kind have."""
    torch.manual_seed(0)
    if kind == "vit":
        sizes = {"hidden_size": 32, "intermediate_size": 32, "image_size": 16, "patch_size": 8}
        config = transformers.ViTConfig(num_hidden_layers=1, num_attention_heads=2, **sizes)
        processor = transformers.ViTImageProcessorPil(size={"height": 16, "width": 16})
    else:
        config = transformers.ResNetConfig(embedding_size=8, hidden_sizes=[16, 16], depths=[1, 1])
        processor = transformers.ConvNextImageProcessorPil(
            size={"shortest_edge": 8}, image_mean=[0.4, 0.5, 0.6], image_std=[0.2, 0.3, 0.4]
        )
    config.id2label = dict(enumerate(labels))
    transformers.AutoModelForImageClassification.from_config(config).save_pretrained(folder)
    processor.save_pretrained(folder)
    return folder


class Run:
    """What `new` with these options and `bootstrap` make of the photos, in this process."""

    def __init__(self, root: Path, *options: str | Path, lines: str = "") -> None:
        self.root, path = root, root / "run.toml"
        photos = write_photos(root / "photos")
        assert main(["new", str(path), "--data", str(photos), *map(str, options)]) == 0
        path.write_text(path.read_text().replace("[data]\n", f"[data]\n{lines}\n"))
        draft = with_defaults(read_spec_file(path))
        checked = try_draft(CheckRequest(draft=draft, directory=root / "peer", base=root))
        self.report, self.spec = checked.report, draft.with_genesis(checked.genesis)
        self.task = VisionTask(self.spec, RunFiles.in_directory(root / "peer"))

    def trained(self, num_steps: int, fit: Fit | None = None) -> ImageLoop:
        fit = fit or Fit("float32", 32)
        model = self.task.model(fit.precision)
        set_weights(model, self.spec, genesis_anchors(self.root / "peer", self.spec))
        loop = self.task.trainer(model, "anna", "cpu", fit)
        for _ in range(num_steps):
            assert loop.step().tokens == self.spec.inner.batch_size == self.spec.step_tokens_max
        return loop

    def export(self, loop: ImageLoop, name: str = "out", *, adapter_only: bool = False) -> Path:
        state = dict(loop.model.named_parameters()) | dict(loop.model.named_buffers())
        anchors = [
            np.concatenate([state[slot.name].detach().numpy() for slot in each.slots], axis=None)
            for each in fragments_of(self.spec)
        ]
        self.task.export(anchors, self.root / name, adapter_only=adapter_only)
        return self.root / name

    def logits(self, loop: ImageLoop, image: Image.Image) -> torch.Tensor:
        """Those that training would compute."""
        pixels = self.task.processing.normalize([self.task.processing.resize(image)])
        return loop.model.eval()(pixel_values=pixels).logits[0].detach()


def pipeline_logits(folder: Path, image: Image.Image) -> dict[str, float]:
    classify = transformers.pipeline("image-classification", model=str(folder))
    return {each["label"]: each["score"] for each in classify(image, function_to_apply="none")}


def test_a_folder_of_images_is_enough_for_a_classifier_that_pipeline_and_sample_load(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = Run(tmp_path)
    told = "\n".join(run.report.lines())
    assert "27 images to train on, 3 held out" in told and "blue (9); green (9); red (9)" in told
    assert "token" not in told and not run.spec.directions_agree
    loop = run.trained(8)
    assert run.task.score(loop.model).accuracy == 1 and loop.model.training
    first, again = (run.task.evaluate_once(loop.model, share, "digest") for share in (1 / 3, 1.0))
    assert (first.num_examples, again.num_examples, again.accuracy) == (1, 3, 1)
    assert again.has_reused
    out, image = run.export(loop), photo(0, 99, (50, 70))
    expected = dict(zip(CLASSES, run.logits(loop, image).tolist(), strict=True))
    assert pipeline_logits(out, image) == pytest.approx(expected, abs=1e-4)
    image.save(tmp_path / "new.JPG")
    capsys.readouterr()
    assert main(["sample", str(out), "--image", str(tmp_path / "new.JPG")]) == 0
    assert "new.JPG: red (" in capsys.readouterr().out
    assert main(["sample", str(out)]) == 2 and "--image FILE" in capsys.readouterr().err
    assert main(["check", str(tmp_path / "run.toml"), "--examples", "1"]) == 0
    assert json.loads(capsys.readouterr().out)["label"] == "blue"


@pytest.mark.parametrize(
    ("kind", "adapter"), [("vit", "none"), ("vit", "lora"), ("resnet", "none")]
)
def test_a_checkpoint_gets_a_new_head_and_training_sees_what_pipeline_sees(
    tmp_path: Path, kind: str, adapter: str
) -> None:
    model = write_checkpoint(tmp_path / "model", kind, ("a", "b", "c", "d"))
    run = Run(tmp_path, "--model", model, "--adapter", adapter)
    start, loop, image = run.trained(0), run.trained(3), photo(1, 99, (50, 70))
    head = [name for name, each in loop.model.named_parameters() if each.requires_grad][-1]
    assert head.startswith("classifier") and loop.model.get_parameter(head).any()
    assert run.logits(start, image).abs().max() < 0.1
    before = load_file(model / "model.safetensors")
    after = load_file(run.export(start, "start") / "model.safetensors")
    assert all(torch.equal(before[n], after[n]) for n in before if not n.startswith("classifier"))
    expected = dict(zip(CLASSES, run.logits(loop, image).tolist(), strict=True))
    assert pipeline_logits(run.export(loop), image) == pytest.approx(expected, abs=1e-5)


def test_an_adapter_alone_loads_with_peft_and_trains_on_a_base_in_16_bits(tmp_path: Path) -> None:
    from peft import PeftModel

    model = write_checkpoint(tmp_path / "model", "vit", ("a", "b"))
    run = Run(tmp_path, "--model", model, "--adapter", "lora")
    assert run.task.score(run.trained(1, Fit("bf16", 5)).model).nats_per_token < 1.2
    loop, image = run.trained(3), photo(1, 99)
    out = run.export(loop, adapter_only=True)
    base = transformers.AutoModelForImageClassification.from_pretrained(
        model, config=transformers.AutoConfig.from_pretrained(out), ignore_mismatched_sizes=True
    )
    inputs = transformers.AutoImageProcessor.from_pretrained(out)(image, return_tensors="pt")
    logits = PeftModel.from_pretrained(base, out)(**inputs).logits[0]
    assert torch.allclose(logits, run.logits(loop, image), atol=1e-5)


@pytest.mark.parametrize("labels", [("red", "blue", "green"), ("a", "b", "c")])
def test_a_head_is_kept_only_for_the_same_classes(tmp_path: Path, labels: tuple[str, ...]) -> None:
    model, image = write_checkpoint(tmp_path / "model", "vit", labels), photo(0, 0)
    run = Run(tmp_path, "--model", model)
    before, after = (pipeline_logits(each, image) for each in (model, run.export(run.trained(0))))
    assert run.report.images and run.report.images.keeps_head == ("red" in labels)
    assert (after == before) if "red" in labels else not {*after.values()} & {*before.values()}


def test_batch_normalization_gets_whole_micro_batches_and_survives_single_images(
    tmp_path: Path,
) -> None:
    run = Run(tmp_path, "--model", write_checkpoint(tmp_path / "model", "resnet", CLASSES))
    assert fragments_of(run.spec)[-1].holds_buffers
    spec = json.loads(run.spec.model_dump_json())
    spec["genesis"]["manifest"]["footprint"]["activation_bytes_per_token"] = 10**8
    large = run.spec.model_validate_json(json.dumps(spec))
    assert plan_fit(large, Device(10**10, cpu_threads=1), Preferences()).micro_batch_size == 16
    assert all(layer.training for layer in run.trained(1, Fit("float32", 15)).model.modules())


def test_a_member_with_own_images_is_held_to_the_classes_of_the_run(tmp_path: Path) -> None:
    run = Run(tmp_path, "--own-data", lines='classes = ["blue", "green", "red", "grey"]')
    assert not listed(run.spec, "data/") and not run.task.files.data.exists()
    assert run.spec.data.paths == ("private",)

    def bring(folder: Path) -> list[str]:
        data = run.spec.data.model_copy(update={"paths": (str(folder),)})
        return update_shards(data, "vision", run.task.files, lambda done, total: None)

    mine = write_photos(tmp_path / "mine", ["grey"])
    assert bring(mine)[-1] == "9 images to train on, 1 held out"
    assert "not read again" in bring(mine)[-1]
    assert {example.label for example in run.task.batches("anna").next_batch(9)} == {3}
    with pytest.raises(UserError, match="the run has no class 'pink'"):
        bring(write_photos(mine, ["pink"]))


@pytest.mark.parametrize(
    ("lines", "cause"),
    [
        ('task = "vision"\nmodel.preset = "tiny"', "is a language model"),
        ('model.preset = "tiny-vit"', 'set task = "vision"'),
        ("", 'set task = "vision"'),
        ('model.checkpoint = "resnet"', 'set task = "vision"'),
        ('data.augment = "shift"', 'needs task = "vision"'),
        ('task = "vision"\ndata.tokenizer = "gpt2"', 'tokenizer is not for task = "vision"'),
        ('task = "vision"\ndata.image_size = 53', "a multiple of 6"),
        ('task = "vision"\nmodel.config = {model_type = "llama"}', "does not classify images"),
        ('task = "vision"\nmodel.config = {model_type = "vit", num_channels = 1}', "expected 3"),
        ('task = "vision"\nmodel.config = {model_type = "resnet", depth = [1]}', "mean depths"),
        ('task = "vision"\nmodel.checkpoint = "resnet"\n[adapter]', "adapter cannot be used"),
        (
            'task = "vision"\nmodel.preset = "tiny-resnet"\nsync.strategy = "gossip"',
            "choose quorum",
        ),
    ],
)
def test_what_cannot_be_trained_is_refused_with_its_cause(
    tmp_path: Path, lines: str, cause: str
) -> None:
    write_photos(tmp_path / "photos", count=2)
    if "checkpoint" in lines:
        write_checkpoint(tmp_path / "resnet", "resnet", CLASSES)
    with pytest.raises(UserError, match=cause):
        draft = with_defaults(parse_spec(f'name = "a"\ndata.paths = ["photos"]\n{lines}', "spec"))
        try_draft(CheckRequest(draft=draft, directory=tmp_path / "peer", base=tmp_path))


def test_only_the_augmentation_that_says_so_mirrors_an_image() -> None:
    ramp = ImageExample(np.tile(np.arange(16, dtype=np.uint8)[:, None], (16, 1, 3)), 7)
    rng = np.random.default_rng(0)
    for how, directions in (("shift", {True}), ("shift-and-flip", {True, False})):
        rows = [augmented(ramp, how, rng).pixels[0, :, 0] for _ in range(40)]
        assert {bool(row[0] < row[-1]) for row in rows} == directions
        assert {int(row[7:9].min()) for row in rows} == {5, 6, 7, 8, 9}


@pytest.mark.loopback
@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_member_with_the_invite_alone_trains_a_resnet_whose_statistics_are_merged(
    tmp_path: Path,
) -> None:
    spec, photos, peer = tmp_path / "run.toml", write_photos(tmp_path / "photos"), tmp_path / "peer"
    options = ["--data", str(photos), "--preset", "tiny-resnet", "--end-tokens", "4000"]
    assert main(["new", str(spec), *options]) == 0
    where = ["--dir", str(peer), "--listen", "127.0.0.1", "--port", "0"]
    started: list[Daemon] = [boot := Daemon(peer, ["bootstrap", str(spec), *where])]

    def line_with(words: str) -> str | None:
        log = boot.log.read_text()
        assert boot.process.poll() is None, log
        return next((line for line in log.splitlines() if words in line), None)

    try:
        invite = wait_until("the invite", lambda: line_with(PREFIX))
        wait_until("the signed run", lambda: line_with("reached at "))
        photos.rename(tmp_path / "unseen")
        started.append(node := NodeProcess(tmp_path / "anna", invite, options=("--stay",)))
        assert "accuracy 100.0%" in wait_until("the end", lambda: line_with("the final model ("))
        assert not line_with("failed")
        assert node.get()["learner"]["held_out_accuracy"] is not None
    finally:
        for daemon in started:
            daemon.end()
    assert main(["export", str(tmp_path / "best"), "--from", str(peer), "--best"]) == 0
    assert main(["export", str(tmp_path / "out"), "--from", str(node.directory)]) == 0
    weights = load_file(tmp_path / "out" / "model.safetensors")
    assert all(weights[name].any() for name in weights if name.endswith("running_mean"))
    classify = transformers.pipeline("image-classification", model=str(tmp_path / "out"))
    assert [classify(photo(channel, 99))[0]["label"] for channel in (2, 1, 0)] == list(CLASSES)


@pytest.mark.parametrize("preset", ["tiny-resnet", "tiny-vit"])
def test_a_classifier_is_not_asked_for_answers(tmp_path: Path, preset: str) -> None:
    task = Run(tmp_path, "--preset", preset).task
    assert answers_of(task, task.model("float32")) == []


def test_a_member_builds_the_signed_first_states_from_the_checkpoint(tmp_path: Path) -> None:
    checkpoint = write_checkpoint(tmp_path / "base", "resnet", ["a", "b"])
    run = Run(tmp_path, "--model", checkpoint)
    shutil.copytree(checkpoint, run.task.files.base)
    assert write_first_states(FirstStatesRequest(run.spec, run.task.files.root)) == []
