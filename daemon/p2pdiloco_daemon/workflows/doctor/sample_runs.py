"""Builds a sample run of each task, with random weights and made-up data, for `doctor --device`.

The runs are built and trained by the same code as real ones. Each function that is named after a
task writes that run's input files into a folder, and returns its draft spec.
"""

import json
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from pydantic import JsonValue
from transformers import AutoConfig, AutoModelForImageTextToText, PreTrainedTokenizerFast

from p2pdiloco.data.tokenizing.tokenizer import byte_tokenizer
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.models.hardware.accelerators import activate
from p2pdiloco.models.loader import load_model
from p2pdiloco.models.memory.fit import Precision, Preferences
from p2pdiloco.models.presets import build_model
from p2pdiloco.optim.merge import Vector
from p2pdiloco.recipes import fine_tuning, for_rl, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec, InnerSpec, ModelSpec, Preset, RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.training.learner.fitting import choose_fit
from p2pdiloco_daemon.training.learner.messages import Start

Config = Mapping[str, JsonValue]

TINY: Config = {
    "model_type": "llama",
    "vocab_size": 320,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "tie_word_embeddings": True,
    "initializer_range": 0.1,  # from the usual 0.02, the layers would hardly affect the loss
}
LARGE: Config = {
    **TINY,
    "vocab_size": 49152,
    "hidden_size": 576,
    "intermediate_size": 1536,
    "num_hidden_layers": 30,
    "num_attention_heads": 9,
    "num_key_value_heads": 3,
    "initializer_range": 0.02,
}
"""The shape of SmolLM2-135M."""
WIDE: Config = {
    **TINY,
    "hidden_size": 1536,
    "intermediate_size": 4096,
    "num_hidden_layers": 3,
    "num_attention_heads": 12,
    "tie_word_embeddings": False,
    "initializer_range": 0.02,
}
"""A model that loads quickly, but whose products take a GPU longer than launching them. Like most
large models it has a head of its own, so in 4 bits its embedding stays on the host."""

_EXPERTS: Config = {
    **TINY,
    "model_type": "qwen3_moe",
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 32,
}
_TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)
_NUM_CHATS = 200

_NUM_IMAGES = 60
_IMAGE_SIDE = 16
_TOWER: Config = {
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "image_size": _IMAGE_SIDE,
    "patch_size": 4,
}
_PROCESSOR: Config = {
    "processor_class": "Idefics3Processor",
    "image_seq_len": 4,  # The model joins the 16 patches in squares of four.
    "image_processor": {
        "image_processor_type": "Idefics3ImageProcessor",
        "size": {"longest_edge": _IMAGE_SIDE},
        "max_image_size": {"longest_edge": _IMAGE_SIDE},
    },
}
_PICTURE_TOKENS = ["<image>", "<fake_token_around_image>", "<global-img>", "<end_of_utterance>"]
_PICTURE_TEMPLATE = _TEMPLATE.replace(
    "{{ m.content }}",
    "{% for p in m.content %}{{ '<image>' if p.type == 'image' else p.text }}{% endfor %}",
)


@dataclass(frozen=True, slots=True)
class SampleRun:
    """A built run, whose files are in `directory`."""

    spec: RunSpec
    directory: Path

    def task(self) -> Task:
        return open_task(self.spec, RunFiles.in_directory(self.directory))

    def first_weights(self) -> list[Vector]:
        return list(genesis_anchors(self.directory, self.spec))

    def trainer(self, device: str, precision: Precision | None = None) -> LocalModel:
        """Returns a trainer with the initial weights, fitted to the device as a node's would be."""
        activate(device, is_exact=self.spec.traits.rolls_out)
        start = Start(
            spec=self.spec.model_dump_json(),
            directory=str(self.directory),
            node_key="doctor",
            device=device,
            threads=1,  # on the CPU, more would only enlarge the micro-batch
            preferences=Preferences(precision=precision).model_dump_json(),
        )
        task = self.task()
        fit = choose_fit(self.spec, start).fit
        trainer = task.trainer(task.fitted_model(fit, device), start.node_key, device, fit)
        for p, values in enumerate(self.first_weights()):
            trainer.overwrite_fragment(p, np.array(values))
        return trainer


def build(write_inputs: Callable[[Path], RunSpec], folder: Path) -> SampleRun:
    """Builds a run in an empty folder. `write_inputs` is one of the functions below."""
    draft = with_defaults(write_inputs(folder))
    directory = folder / "run"
    inner = draft.inner.model_copy(update={"warmup_steps": 0})
    directory.mkdir()
    inputs = Inputs(draft.model_copy(update={"inner": inner}), folder)
    return SampleRun(build_run(inputs, directory, is_kept=False).spec, directory)


def text(folder: Path, config: Config = TINY) -> RunSpec:
    """Drafts the pretraining of a new language model, which uses Muon."""
    (folder / "text.txt").write_text("\n".join(" ".join(each) for each in _counting()))
    data = DataSpec(source="files", paths=("text.txt",), sequence_length=64)
    return RunSpec(name="text", model=ModelSpec(config=dict(config)), data=data)


def experts(folder: Path) -> RunSpec:
    return text(folder, _EXPERTS)


def chat(folder: Path, config: Config = TINY) -> RunSpec:
    """Drafts LoRA fine-tuning on chats of 50 to 200 tokens."""
    rows = [json.dumps({"question": each[0], "answer": each[1]}) for each in _counting()]
    (folder / "chats.jsonl").write_text("\n".join(rows))
    data = DataSpec(source="files", paths=("chats.jsonl",))
    return fine_tuning("chat", _write_checkpoint(folder, config), data, AdapterSpec(), 256)


def dpo(folder: Path) -> RunSpec:
    """Drafts DPO with LoRA, on pairs whose rejected answer is written backwards."""
    rows = [
        json.dumps({"prompt": question, "chosen": answer, "rejected": answer[::-1]})
        for question, answer in _counting()
    ]
    (folder / "pairs.jsonl").write_text("\n".join(rows))
    return RunSpec(
        name="dpo",
        task="dpo",
        model=ModelSpec(checkpoint=_write_checkpoint(folder, TINY)),
        adapter=AdapterSpec(),
        data=DataSpec(source="files", paths=("pairs.jsonl",), sequence_length=256),
    )


def pictures(folder: Path) -> RunSpec:
    """Drafts LoRA on a vision-language model that names an image's brightest channel."""
    rows = [
        json.dumps({"image": str(path), "answer": f"Channel {path.parent.name} is the brightest."})
        for path in _write_images(folder)
    ]
    (folder / "pictures.jsonl").write_text("\n".join(rows))
    return RunSpec(
        name="pictures",
        task="pictures",
        model=ModelSpec(checkpoint=_write_picture_checkpoint(folder)),
        adapter=AdapterSpec(),
        data=DataSpec(
            source="files",
            paths=("pictures.jsonl",),
            image_column="image",
            completion_column="answer",
            sequence_length=256,
        ),
    )


def rl(folder: Path) -> RunSpec:
    """Drafts GRPO with LoRA and a KL penalty, on trajectories of two turns."""
    draft = fine_tuning("rl", _write_checkpoint(folder, TINY), DataSpec(), AdapterSpec(), 256)
    sizes = {"num_groups": 2, "group_size": 4, "turns_max": 2, "answer_tokens_max": 8}
    return for_rl(draft, kl_weight=0.04, **sizes)


def vit(folder: Path, preset: Preset = "tiny-vit") -> RunSpec:
    """Drafts a new classifier of images whose class is their brightest channel."""
    _write_images(folder)
    return RunSpec(
        name="vision",
        task="vision",
        model=ModelSpec(preset=preset),
        data=DataSpec(source="files", paths=("images",)),
        inner=InnerSpec(batch_size=16),
    )


def resnet(folder: Path) -> RunSpec:
    """Drafts the same classifier as `vit`, with convolutions and batch normalization."""
    return vit(folder, "tiny-resnet")


def _counting() -> list[tuple[str, str]]:
    """Returns pairs of a request to count and its answer."""
    rng = random.Random(0)
    spans = [(rng.randrange(60), rng.randrange(2, 40)) for _ in range(_NUM_CHATS)]
    return [
        (f"Count {count} from {first}.", ", ".join(map(str, range(first, first + count))))
        for first, count in spans
    ]


def _write_images(folder: Path) -> list[Path]:
    """Writes noisy images, sorted by their brightest channel. Returns their paths in `folder`."""
    rng = np.random.default_rng(0)
    paths = []
    for number in range(_NUM_IMAGES):
        channel = number % 3
        pixels = rng.integers(0, 200, (_IMAGE_SIDE, _IMAGE_SIDE, 3), np.uint8)
        pixels[..., channel] += 20
        path = Path("images", str(channel), f"{number}.png")
        (folder / path.parent).mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(folder / path)
        paths.append(path)
    return paths


def _chat_tokenizer(template: str) -> PreTrainedTokenizerFast:
    tokenizer = byte_tokenizer()
    tokenizer.add_special_tokens({"eos_token": "<|end|>"})
    tokenizer.chat_template = template
    return tokenizer


def _write_picture_checkpoint(folder: Path) -> str:
    """Writes a tiny model of SmolVLM's family, with its processor."""
    checkpoint = folder / "checkpoint"
    tokenizer = _chat_tokenizer(_PICTURE_TEMPLATE)
    tokenizer.add_tokens(_PICTURE_TOKENS, special_tokens=True)
    tokenizer.save_pretrained(checkpoint)
    (checkpoint / "processor_config.json").write_text(json.dumps(_PROCESSOR))
    config = AutoConfig.for_model(
        "idefics3",
        text_config={**TINY, "eos_token_id": tokenizer.eos_token_id},
        vision_config=dict(_TOWER),
        image_token_id=tokenizer.convert_tokens_to_ids("<image>"),
        pad_token_id=0,
    )
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        model = load_model(AutoModelForImageTextToText, config)
    model.to(torch.bfloat16).save_pretrained(checkpoint)
    return str(checkpoint)


def _write_checkpoint(folder: Path, config: Config) -> str:
    checkpoint = folder / "checkpoint"
    tokenizer = _chat_tokenizer(_TEMPLATE)
    tokenizer.save_pretrained(checkpoint)
    table = {**config, "eos_token_id": tokenizer.eos_token_id}
    model = build_model(ModelSpec(config=table), seed=0, sequence_length=256)
    model.to(torch.bfloat16).save_pretrained(checkpoint)  # type: ignore[operator]
    return str(checkpoint)
