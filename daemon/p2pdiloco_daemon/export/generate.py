"""Generates text with an exported checkpoint: continuations and chat."""

import logging
from collections.abc import Sequence
from pathlib import Path

import torch
from jinja2 import TemplateError
from safetensors import SafetensorError
from transformers import AutoConfig, GenerationConfig, PretrainedConfig, PreTrainedModel

from p2pdiloco.data.tokenizer import load_tokenizer
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.export.lessons import SYSTEM_FILE
from p2pdiloco.export.modelfile import end_tokens_of
from p2pdiloco.models import earlier
from p2pdiloco.models.accelerators import activate, float_type
from p2pdiloco.models.checkpoint import auto_class
from p2pdiloco.models.earlier import has_tokenizer
from p2pdiloco.models.fit import Precision
from p2pdiloco.models.loader import load_model
from p2pdiloco.models.probes import probe_logits
from p2pdiloco.models.skeleton import meta_model
from p2pdiloco_daemon.preflight.room import NoRoom, find_room

logger = logging.getLogger(__name__)

_SEED_STEP = 0x9E3779B97F4A7C15
"""From one text's seed to the next one's; large, so that seeds 0 and 1 share none."""


class Sampler:
    """Writes up to `num_tokens` at a time; temperature 0 takes the likeliest ones. Of the
    model's own settings for generation, only the end tokens are used."""

    def __init__(
        self, directory: Path, num_tokens: int, seed: int, temperature: float = 0.8
    ) -> None:
        if not any((directory / name).is_file() for name in ("config.json", "adapter_config.json")):
            raise UserError(
                f"{directory} is no exported model: it has no config.json; export it first"
            )
        try:
            self._model = _load(directory)
            has_own = (directory / "generation_config.json").exists()  # else an adapter's base's
            own = GenerationConfig.from_pretrained(directory) if has_own else None
        except (OSError, ValueError, KeyError, RuntimeError, SafetensorError) as error:
            advice = "export it again"
            if (directory / "adapter_config.json").exists():
                advice = "an adapter needs the base that it names; export without --adapter"
            raise UserError(f"{directory} cannot be loaded: {one_line(error)}; {advice}") from error
        probe_logits(self._model)
        self._model.eval()
        is_bare = (directory / earlier.ADAPTER_CONFIG).exists() and not has_tokenizer(directory)
        self._tokenizer = load_tokenizer(earlier.base_of(directory) if is_bare else str(directory))
        self._ends = end_tokens_of(self._tokenizer, own or self._model.generation_config)
        sampling = {"do_sample": True, "temperature": temperature, "top_k": 0}
        self._model.generation_config = GenerationConfig(
            eos_token_id=self._ends or None, **(sampling if temperature else {})
        )
        self._num_tokens, self._seed = num_tokens, seed % 2**64
        system = directory / SYSTEM_FILE
        self.system = system.read_bytes().decode(errors="replace") if system.exists() else None
        """The system message that the model was trained with."""
        self.cut: str | None = None
        """What has cut the last text short, if the model did not end it."""
        positions = getattr(self._model.config.get_text_config(), "max_position_embeddings", None)
        self._length: int = min(self._tokenizer.model_max_length, positions or 1 << 20)

    @property
    def chats(self) -> bool:
        return bool(self._tokenizer.chat_template)

    def continue_text(self, prompt: str) -> str:
        """Continues `prompt`, with a sliding window beyond the model's context length."""
        ids = self._tokenizer.encode(prompt) or self._tokenizer.encode("\n")
        if not ids:
            raise UserError(f"the tokenizer makes nothing of {prompt!r:.80}; give another prompt")
        # Decoded behind the prompt, since some tokenizers drop a leading space.
        return self._decode(ids + self._generate(ids, self._num_tokens))[len(self._decode(ids)) :]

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
        return self._decode(self._generate(ids, min(self._num_tokens, self._length - len(ids))))

    def _generate(self, ids: list[int], num_max: int) -> list[int]:
        """Returns the tokens up to an end token, without it."""
        new: list[int] = []
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(self._seed)
            self._seed = (self._seed + _SEED_STEP) % 2**64
            while len(new) < num_max:
                window = torch.tensor([(ids + new)[-self._length :]], device=self._model.device)
                room = min(num_max - len(new), max(1, self._length - window.shape[1]))
                mask = torch.ones_like(window)
                tokens = self._model.generate(window, attention_mask=mask, max_new_tokens=room)
                new += tokens[0, window.shape[1] :].tolist()
                if new[-1] in self._ends:
                    self.cut = None
                    return new[:-1]
        is_full = num_max < self._num_tokens
        self.cut = f"the model's {self._length} positions" if is_full else f"--tokens {num_max}"
        return new

    def _decode(self, ids: list[int]) -> str:
        """Shows special tokens too, since the model may have learnt to write them."""
        return str(self._tokenizer.decode(ids, clean_up_tokenization_spaces=False))


def _load(directory: Path) -> PreTrainedModel:
    """Loads a whole model, or an adapter on its base."""
    source, revision = str(directory), None
    if is_adapter := (directory / earlier.ADAPTER_CONFIG).exists():
        source = earlier.base_of(earlier.adapter_folder(source))
        revision = earlier.adapter_config(directory).get("revision")
    config = AutoConfig.from_pretrained(source, revision=revision, trust_remote_code=False)
    model = load_model(
        auto_class(config), source, revision=revision, use_safetensors=True, **_placement(config)
    )
    if is_adapter:
        from p2pdiloco.models.earlier_weights import with_adapter  # peft takes a second

        with_adapter(model, directory)
    return model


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
