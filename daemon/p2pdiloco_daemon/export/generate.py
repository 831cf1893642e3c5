"""Generates text with an exported checkpoint: continuations and chat."""

import json
import logging
from collections.abc import Sequence
from pathlib import Path

import torch
from jinja2 import TemplateError
from safetensors import SafetensorError
from transformers import AutoConfig, AutoTokenizer, PretrainedConfig

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.learn.evaluate import sample_text
from p2pdiloco.learn.text import HubTokenizer
from p2pdiloco.models.accelerators import activate, float_type
from p2pdiloco.models.checkpoint import auto_class
from p2pdiloco.models.fit import Precision
from p2pdiloco.models.loader import load_model
from p2pdiloco.models.probes import probe_logits
from p2pdiloco.models.skeleton import meta_model
from p2pdiloco_daemon.preflight.room import NoRoom, find_room

logger = logging.getLogger(__name__)


class Sampler:
    """Writes up to `num_tokens` at a time; temperature 0 takes the likeliest ones."""

    def __init__(
        self, directory: Path, num_tokens: int, seed: int, temperature: float = 0.8
    ) -> None:
        if not any((directory / name).is_file() for name in ("config.json", "adapter_config.json")):
            raise UserError(
                f"{directory} is no exported model: it has no config.json; export it first"
            )
        try:
            config = AutoConfig.from_pretrained(_base_of(directory), trust_remote_code=False)
            self._model = load_model(
                auto_class(config), directory, use_safetensors=True, **_placement(config)
            )
            self._tokenizer = AutoTokenizer.from_pretrained(directory, trust_remote_code=False)
        except (OSError, ValueError, KeyError, SafetensorError) as error:
            advice = "export it again"
            if (directory / "adapter_config.json").exists():
                advice = "an adapter needs the base that it names; export without --adapter"
            raise UserError(f"{directory} cannot be loaded: {one_line(error)}; {advice}") from error
        probe_logits(self._model)
        self._model.eval()
        self._directory = directory
        self._num_tokens, self._seed, self._temperature = num_tokens, seed % 2**64, temperature
        positions = getattr(config.get_text_config(), "max_position_embeddings", None)
        self._length: int = min(self._tokenizer.model_max_length, positions or 1 << 20)

    @property
    def chats(self) -> bool:
        return bool(self._tokenizer.chat_template)

    def continue_text(self, prompt: str) -> str:
        """Continues `prompt`, with a sliding window beyond the model's context length."""
        ids = self._tokenizer.encode(prompt) or self._tokenizer.encode("\n")
        if ids and len(ids) + self._num_tokens <= self._length:
            # Decoded behind the prompt, since some tokenizers drop a leading space.
            return self._decode(ids + self._generate(ids))[len(self._decode(ids)) :]
        return sample_text(
            self._model,
            HubTokenizer(str(self._directory)),
            prompt,
            self._num_tokens,
            self._length,
            temperature=self._temperature,
            seed=self._seed,
        )

    def answer(self, messages: Sequence[dict[str, str]]) -> str:
        """The assistant's next turn."""
        try:
            ids = self._tokenizer.apply_chat_template(
                list(messages), add_generation_prompt=True, return_dict=False
            )
        except TemplateError as error:
            raise UserError(f"the chat template refuses this: {one_line(error)}") from error
        if len(ids) >= self._length:
            raise UserError(
                f"the chat has {len(ids)} tokens and the model knows {self._length} positions; "
                "start a shorter one"
            )
        return self._decode(self._generate(ids))

    def _generate(self, ids: list[int]) -> list[int]:
        inputs = torch.tensor([ids], device=self._model.device)
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(self._seed)
            tokens: torch.Tensor = self._model.generate(
                inputs,
                attention_mask=torch.ones_like(inputs),
                max_new_tokens=min(self._num_tokens, self._length - len(ids)),
                do_sample=self._temperature > 0,
                temperature=self._temperature or None,
            )
        return tokens[0, len(ids) :].tolist()

    def _decode(self, ids: list[int]) -> str:
        return str(self._tokenizer.decode(ids, skip_special_tokens=True))


def _placement(config: PretrainedConfig) -> dict[str, object]:
    """Chooses device and dtype. Without room the weights stay mapped from their files, which the
    system pages in and out."""
    precisions: list[Precision] = (
        ["bf16"] if getattr(config.dtype, "itemsize", 4) < 4 else ["float32", "bf16"]
    )
    size = meta_model(config).num_parameters()
    try:
        room = find_room(precisions, lambda room: size * float_type(room.precision).itemsize)
    except NoRoom as error:
        logger.warning("warning: this will be slow, since the model %s", error)
        return {}
    activate(room.device, is_exact=True)
    if room.precision == precisions[0]:
        return {"device_map": room.device}
    logger.warning("warning: the model is rounded to bf16, to fit the memory of %s", room.device)
    return {"device_map": room.device, "dtype": torch.bfloat16}


def _base_of(directory: Path) -> str:
    """The checkpoint that an adapter names; a whole model is its own."""
    if (adapter := directory / "adapter_config.json").exists():
        return str(json.loads(adapter.read_bytes())["base_model_name_or_path"])
    return str(directory)
