"""One machine that fine-tunes and scores SmolVLM with transformers and peft alone.

The loop is the usual one: LoRA on all linear layers of the text model, AdamW without weight decay,
a linear schedule after a warm-up of a tenth of the steps, and gradients clipped at 1. The frozen
tower's output for each picture is computed once, and kept on disk.
"""

import math
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from peft import LoraConfig, get_peft_model
from PIL import Image
from safetensors.torch import load_file, save_file
from torch import Tensor
from transformers import AutoModelForImageTextToText, AutoProcessor, get_linear_schedule_with_warmup
from transformers.modeling_outputs import BaseModelOutputWithPooling

from p2pdiloco.recipes.drafts import FINE_TUNING_EPOCHS
from p2pdiloco.spec import AdapterSpec, InnerSpec

_IGNORED = -100


@dataclass(frozen=True, slots=True)
class Labelled:
    path: Path
    label: str


class PlainMachine:
    """The model of `source` in float32, which is asked `question` about each picture."""

    def __init__(self, source: str, question: str, cache: Path) -> None:
        self._model = AutoModelForImageTextToText.from_pretrained(source, dtype=torch.float32)
        self._processor = AutoProcessor.from_pretrained(source, backend="pil")
        images = self._processor.image_processor
        images.do_image_splitting = False
        images.size.longest_edge = images.max_image_size["longest_edge"]
        self._question = question
        self._cache = cache
        cache.mkdir(exist_ok=True)
        self._prompt_length = len(self._tokens(None))
        self._tokens_by_label: dict[str, Tensor] = {}

    def train(self, pictures: Sequence[Labelled], rate: float, seed: int) -> None:
        torch.manual_seed(seed)
        adapter = AdapterSpec()
        layers = r".*text_model.*\.(q|k|v|o|gate|up|down)_proj"
        config = LoraConfig(r=adapter.rank, lora_alpha=adapter.alpha, target_modules=layers)
        get_peft_model(self._model, config)  # It adapts the model in place.
        weights = [each for each in self._model.parameters() if each.requires_grad]
        optimizer = torch.optim.AdamW(weights, rate, weight_decay=0.0)
        batch_size = InnerSpec().batch_size
        num_steps = FINE_TUNING_EPOCHS * math.ceil(len(pictures) / batch_size)
        schedule = get_linear_schedule_with_warmup(optimizer, num_steps // 10, num_steps)
        rng = np.random.default_rng(seed)
        for _ in range(FINE_TUNING_EPOCHS):
            order = rng.permutation(len(pictures)).tolist()
            for start in range(0, len(order), batch_size):
                batch = [pictures[index] for index in order[start : start + batch_size]]
                logits_bav, targets_ba = self._answer_logits(batch)
                loss = torch.nn.functional.cross_entropy(logits_bav.mT, targets_ba)
                torch.autograd.backward(loss)
                torch.nn.utils.clip_grad_norm_(weights, 1.0)
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()

    @torch.no_grad()
    def score(self, pictures: Sequence[Labelled], classes: Sequence[str]) -> dict[str, Any]:
        """Greedy decoding writes an answer if each of its tokens is the likeliest one."""
        self._model.eval()
        first_tokens = [int(self._tokens_of(name)[self._prompt_length]) for name in classes]
        assert len(set(first_tokens)) == len(classes), "two classes begin with the same token"
        are_exact, num_likeliest = [], 0
        for picture in pictures:
            (logits_av,), (targets_a,) = self._answer_logits([picture])
            are_exact.append(bool((logits_av.argmax(-1) == targets_a).all()))
            num_likeliest += classes[int(logits_av[0, first_tokens].argmax())] == picture.label
        return {
            "test_pictures": len(pictures),
            "exact_match": sum(are_exact) / len(pictures),
            "likeliest_class": num_likeliest / len(pictures),
            "exact_by_picture": "".join(str(int(each)) for each in are_exact),
        }

    def _answer_logits(self, batch: Sequence[Labelled]) -> tuple[Tensor, Tensor]:
        """Returns the logits at the answers, and their tokens."""
        rows = [self._tokens_of(each.label) for each in batch]
        tokens_bs = torch.nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=_IGNORED)
        targets_ba = tokens_bs[:, self._prompt_length :]
        features = [self._features(each.path) for each in batch]
        logits_bav = self._model(
            input_ids=tokens_bs[:, :-1].clamp(min=0),
            mm_encoder_outputs={"image": BaseModelOutputWithPooling(pooler_output=features)},
            logits_to_keep=targets_ba.shape[1],
            use_cache=False,
        ).logits
        return logits_bav, targets_ba

    def _tokens_of(self, label: str) -> Tensor:
        if label not in self._tokens_by_label:
            self._tokens_by_label[label] = self._tokens(label)
        return self._tokens_by_label[label]

    def _tokens(self, label: str | None) -> Tensor:
        """Returns a chat through the end token of its answer, or without a label its prompt."""
        asked = [{"type": "image"}, {"type": "text", "text": self._question}]
        chat = [{"role": "user", "content": asked}]
        if label:
            chat.append({"role": "assistant", "content": [{"type": "text", "text": label}]})
        text = self._processor.apply_chat_template(chat, add_generation_prompt=label is None)
        blank = Image.new("RGB", (32, 32))
        inputs = self._processor(text=text.rstrip("\n"), images=[blank], return_tensors="pt")
        tokens: Tensor = inputs["input_ids"][0]
        return tokens

    @torch.no_grad()
    def _features(self, picture: Path) -> Tensor:
        path = self._cache / f"{picture.stem}.safetensors"
        if not path.exists():
            with Image.open(picture) as image:
                inputs = self._processor.image_processor([[image]], return_tensors="pt")
            (features,) = self._model.model.get_image_features(**inputs).pooler_output
            unfinished = path.with_suffix(f".{os.getpid()}")
            save_file({"features": features.contiguous()}, unfinished)
            unfinished.replace(path)
        return load_file(path)["features"]
