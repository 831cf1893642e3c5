"""Small random vision-language models with their processors, and chats with pictures for them."""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors, trainers
from transformers import AutoConfig, AutoModelForImageTextToText, PreTrainedTokenizerFast

COLOURS = {"Red": (220, 30, 30), "Green": (30, 200, 30), "Blue": (30, 30, 220)}

_SPECIAL = [
    *("<eos>", "<bos>", "<turn>", "<end_of_utterance>", "<image>", "<fake_token_around_image>"),
    *("<global-img>", "<boi>", "<eoi>", "<|vision_start|>", "<|vision_end|>", "<|video|>"),
]
_IDS = {token: index for index, token in enumerate(_SPECIAL)}
_WORDS = "user assistant What is in this picture? Red Green Blue T-shirt Trouser Pullover Dress"
_WORDS += " Coat Sandal Shirt Sneaker Bag Ankle boot"

_TEXT = {
    "vocab_size": 400,
    "hidden_size": 64,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "max_position_embeddings": 512,
    "initializer_range": 0.1,
    "bos_token_id": None,
    "eos_token_id": _IDS["<end_of_utterance>"],
    "pad_token_id": 0,
}
_VIT = {
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "image_size": 32,
    "patch_size": 8,
}
_SQUARE = {"size": {"height": 32, "width": 32}}


@dataclass(frozen=True)
class Family:
    config: dict[str, Any]
    processor: dict[str, Any]
    image_processor: dict[str, Any]
    picture: str = "<image>"
    """What the chat template writes for a picture."""
    tokens: dict[str, str] = field(default_factory=lambda: {"image_token": "<image>"})
    after_text: str = ""
    adds_first_token: bool = False


_GEMMA_TOKENS = {"image_token": "<image>", "boi_token": "<boi>", "eoi_token": "<eoi>"}
_QWEN = {
    "text_config": _TEXT
    | {"rope_parameters": {"rope_type": "default", "mrope_section": [6, 5, 5]}},
    "image_token_id": _IDS["<image>"],
    "video_token_id": _IDS["<|video|>"],
    "vision_start_token_id": _IDS["<|vision_start|>"],
    "vision_end_token_id": _IDS["<|vision_end|>"],
}
_QWEN_VIT = {"depth": 2, "hidden_size": 32, "intermediate_size": 32, "num_heads": 2}
_QWEN_VIT |= {"patch_size": 8, "out_hidden_size": 64}
_QWEN_IMAGES = {
    "image_processor_type": "Qwen2VLImageProcessor",
    "patch_size": 8,
    "min_pixels": 256,
    "max_pixels": 10_000_000,
}
_QWEN_PICTURE = "<|vision_start|><image><|vision_end|>"
_QWEN_TOKENS = {"image_token": "<image>", "video_token": "<|video|>"}

FAMILIES = {
    "idefics3": Family(
        {
            "text_config": _TEXT | {"model_type": "llama"},
            "vision_config": _VIT,
            "image_token_id": _IDS["<image>"],
            "pad_token_id": 0,
            "scale_factor": 2,
        },
        {"processor_class": "Idefics3Processor", "image_seq_len": 4},
        {
            "image_processor_type": "Idefics3ImageProcessor",
            "do_image_splitting": True,
            "max_image_size": {"longest_edge": 32},
            "size": {"longest_edge": 128},
        },
    ),
    "gemma3": Family(
        {
            "text_config": _TEXT,
            "vision_config": _VIT,
            "mm_tokens_per_image": 4,
            "image_token_index": _IDS["<image>"],
            "boi_token_index": _IDS["<boi>"],
            "eoi_token_index": _IDS["<eoi>"],
        },
        {"processor_class": "Gemma3Processor", "image_seq_length": 4},
        {"image_processor_type": "Gemma3ImageProcessor", **_SQUARE},
        picture="<boi>",
        tokens=_GEMMA_TOKENS,
    ),
    "gemma4": Family(
        {
            "text_config": _TEXT
            | {"vocab_size_per_layer_input": 400, "hidden_size_per_layer_input": 8},
            "vision_config": _VIT
            | {"num_key_value_heads": 2, "head_dim": 16, "position_embedding_size": 256},
            "image_token_id": _IDS["<image>"],
        },
        {
            "processor_class": "Gemma4Processor",
            "feature_extractor": {"feature_extractor_type": "Gemma4AudioFeatureExtractor"},
        },
        {"image_processor_type": "Gemma4ImageProcessor", "patch_size": 8, "max_soft_tokens": 70},
        tokens=_GEMMA_TOKENS | {f"{name}_token": f"<{name}>" for name in ("audio", "boa", "eoa")},
    ),
    "qwen3_vl": Family(
        _QWEN | {"vision_config": _QWEN_VIT | {"deepstack_visual_indexes": [0, 1]}},
        {"processor_class": "Qwen3VLProcessor"},
        _QWEN_IMAGES,
        picture=_QWEN_PICTURE,
        tokens=_QWEN_TOKENS,
    ),
    "qwen2_5_vl": Family(
        _QWEN | {"vision_config": _QWEN_VIT | {"window_size": 32, "fullatt_block_indexes": [1]}},
        {"processor_class": "Qwen2_5_VLProcessor"},
        _QWEN_IMAGES,
        picture=_QWEN_PICTURE,
        tokens=_QWEN_TOKENS,
    ),
    "llava": Family(
        {
            "text_config": _TEXT | {"model_type": "llama"},
            "vision_config": _VIT | {"model_type": "clip_vision_model"},
            "image_token_index": _IDS["<image>"],
        },
        {
            "processor_class": "LlavaProcessor",
            "patch_size": 8,
            "num_additional_image_tokens": 1,
            "vision_feature_select_strategy": "default",
        },
        {
            "image_processor_type": "CLIPImageProcessor",
            "size": {"shortest_edge": 32},
            "crop_size": _SQUARE["size"],
        },
        picture="<image>\n",
        after_text=" ",
        adds_first_token=True,
    ),
    "mistral3": Family(
        {
            "text_config": _TEXT | {"model_type": "mistral"},
            "vision_config": _VIT | {"model_type": "pixtral", "head_dim": 16},
            "image_token_index": _IDS["<image>"],
        },
        {
            "processor_class": "PixtralProcessor",
            "patch_size": 8,
            "spatial_merge_size": 2,
            "image_token": "<image>",
            "image_break_token": "<boi>",
            "image_end_token": "<eoi>",
        },
        {"image_processor_type": "PixtralImageProcessor", "size": {"longest_edge": 32}},
    ),
}


def write_vlm(folder: Path, model_type: str = "idefics3") -> Path:
    """Writes a checkpoint. As in many published ones, only its processor has a chat template, and
    that takes only lists of parts."""
    family = FAMILIES[model_type]
    config = AutoConfig.for_model(model_type, **json.loads(json.dumps(family.config)))
    torch.manual_seed(0)
    model = AutoModelForImageTextToText.from_config(config)
    for weight in model.parameters():
        if weight.ndim == 2 and not weight.any():  # Gemma 3's projector would hide the pictures.
            torch.nn.init.normal_(weight, std=0.1)
    model.save_pretrained(folder)
    _tokenizer(family).save_pretrained(folder)
    files = {"chat_template.json": {"chat_template": _template(family)}}
    if "feature_extractor" in family.processor:
        nested = {"image_processor": family.image_processor}
        files["processor_config.json"] = family.processor | nested
    else:
        files["processor_config.json"] = family.processor
        files["preprocessor_config.json"] = family.image_processor
    for name, table in files.items():
        (folder / name).write_text(json.dumps(table))
    return folder


def write_picture(path: Path, seed: int, size: tuple[int, int] = (32, 32)) -> str:
    """Writes a noisy picture of one colour, and returns the colour's name."""
    name = list(COLOURS)[seed % len(COLOURS)]
    noise = np.random.default_rng(seed).integers(-30, 30, (size[1], size[0], 3))
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray((noise + COLOURS[name]).astype(np.uint8)).save(path)
    return name


def write_labelled_pictures(folder: Path, count: int, first_seed: int = 0) -> Path:
    """Writes pictures and a table of their colours, and returns the table."""
    seeds = range(first_seed, first_seed + count)
    lines = [f"{seed}.png,{write_picture(folder / f'{seed}.png', seed)}" for seed in seeds]
    table = folder / "labels.csv"
    table.write_text("\n".join(["file_name,label", *lines]))
    return table


def _template(family: Family) -> str:
    return (
        "{% for m in messages %}<turn>{{ m.role }}:{% for part in m.content %}"
        f"{{% if part.type == 'image' %}}{{{{ {json.dumps(family.picture)} }}}}"
        "{% elif part.type == 'text' %}{{ ' ' + part.text }}"
        f"{{{{ {json.dumps(family.after_text)} }}}}"
        "{% endif %}{% endfor %}<end_of_utterance>{% endfor %}"
        "{% if add_generation_prompt %}<turn>assistant:{% endif %}"
    )


def _tokenizer(family: Family) -> PreTrainedTokenizerFast:
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=_TEXT["vocab_size"],
        special_tokens=_SPECIAL,
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator([_WORDS], trainer)
    if family.adds_first_token:
        first = [("<bos>", _IDS["<bos>"])]
        tokenizer.post_processor = processors.TemplateProcessing("<bos> $A", special_tokens=first)
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer,
        bos_token="<bos>",
        eos_token="<eos>",
        pad_token="<eos>",
        extra_special_tokens=family.tokens,
        model_max_length=512,
    )
