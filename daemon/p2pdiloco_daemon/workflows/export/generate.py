"""Generates text with an exported checkpoint: continuations, chat, and answers about pictures.

The export is a whole model, or an adapter that is loaded on its base. If memory is short, the model
is rounded to bf16 or 4 bits, or runs on the CPU.
"""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from functools import cached_property, partial
from importlib.util import find_spec
from pathlib import Path

import torch
from huggingface_hub import snapshot_download
from huggingface_hub.errors import StrictDataclassError
from jinja2 import TemplateError
from PIL import Image
from safetensors import SafetensorError
from transformers import AutoConfig, GenerationConfig, PretrainedConfig, PreTrainedModel

from p2pdiloco.data.chat.prompt_defaults import defaults_in, with_defaults
from p2pdiloco.data.chat.rendering import RENDER_ERRORS
from p2pdiloco.data.image_chat.chat import load_picture
from p2pdiloco.data.image_chat.encoder import for_template
from p2pdiloco.data.image_chat.placement import with_marks
from p2pdiloco.data.image_chat.processor import PictureProcessor
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.records import Message
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.export.conventions import recorded_system_message
from p2pdiloco.export.decoding import GREEDY, Decoding, decoding_of
from p2pdiloco.export.modelfile import end_tokens_of
from p2pdiloco.export.settings import CUTOFF_KEYS, PENALTY_KEYS
from p2pdiloco.models import earlier
from p2pdiloco.models.checkpoint import auto_class, load_checkpoint, max_positions
from p2pdiloco.models.earlier import has_tokenizer
from p2pdiloco.models.frozen_base.four_bit import is_4bit, kernel_warning
from p2pdiloco.models.frozen_base.frozen_ends import keep_embedding_on_host
from p2pdiloco.models.frozen_base.frozen_experts import adapt_by_tokens
from p2pdiloco.models.hardware.accelerators import activate, avoiding_fp16, traits_of
from p2pdiloco.models.loader import load_model
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.models.probes import probe_logits
from p2pdiloco_daemon.owner.preflight.model_placement import ModelPlacement, NoRoom, find_placement
from p2pdiloco_daemon.training.learner.device import choose_device
from p2pdiloco_daemon.workflows.export.sample_memory import needed_bytes, run_of

logger = logging.getLogger(__name__)

TEXT_DECODING = Decoding(temperature=0.8)
"""The decoding of an export that names none. Answers about pictures are greedy instead, since they
are usually right or wrong."""

_PRECISIONS: tuple[Precision, ...] = ("float32", "bf16", "4bit")
_MODEL_FILES = ["config.json", "generation_config.json", "model*.safetensors*"]
_LOAD_ERRORS = OSError, ValueError, KeyError, RuntimeError, SafetensorError, StrictDataclassError

_SEED_STEP = 0x9E3779B97F4A7C15
"""The step from one text's seed to the next. It is large, so that the sequences which begin at
seeds 0 and 1 do not overlap."""


class Sampler:
    """Generates up to `num_tokens` tokens at a time with an exported model.

    It decodes as the export's generation config says. A `temperature` replaces all of that but the
    end tokens, and 0 always takes the likeliest token.

    `answer_about` needs `takes_pictures`, without which a 4-bit model is loaded without its vision
    tower.
    """

    def __init__(
        self,
        directory: Path,
        num_tokens: int,
        seed: int,
        temperature: float | None = None,
        device: str = "auto",
        *,
        takes_pictures: bool = False,
    ) -> None:
        try:
            self._model = _load(directory, device, takes_pictures=takes_pictures)
            # Without this file, an adapter uses the settings of its base.
            has_own = (directory / "generation_config.json").exists()
            own = GenerationConfig.from_pretrained(directory) if has_own else None
        except _LOAD_ERRORS as error:
            advice = "export it again"
            if (directory / "adapter_config.json").exists():
                advice = "an adapter needs the base that it names; export without --adapter"
            raise UserError(f"{directory} cannot be loaded: {one_line(error)}; {advice}") from error
        if warning := kernel_warning():
            logger.warning("warning: %s", warning)
        probe_logits(self._model)  # This raises unless the model is causal and its output finite.
        self._model.eval()
        self._dtype = self._model.dtype  # Without its embedding, it may name an adapter's type.
        is_quantized = getattr(self._model, "is_loaded_in_4bit", False)
        if is_quantized and not traits_of(self._model.device).shares_host_memory:
            keep_embedding_on_host(self._model)
        tokenizer = load_tokenizer(tokenizer_source(directory))
        defaults = defaults_in(tokenizer)
        # The caller gives the system message, since it may choose to give none.
        self._tokenizer = with_defaults(tokenizer, replace(defaults, system=None))
        settings = own or self._model.generation_config
        self._ends = end_tokens_of(self._tokenizer, settings)
        if temperature is None:
            sampling = _sampling_of(settings, GREEDY if takes_pictures else TEXT_DECODING)
        else:
            sampling = _arguments_of(Decoding(temperature))
        self._model.generation_config = GenerationConfig(
            eos_token_id=self._ends or None, **sampling
        )
        self._num_tokens = num_tokens
        self._seed = seed % 2**64
        self.system = recorded_system_message(directory) or defaults.system
        """The system message that the model was trained with."""
        self.cut: str | None = None
        """The limit that cut the last text short, in words, or None if the model ended it."""
        positions = max_positions(self._model.config)
        self._length: int = min(self._tokenizer.model_max_length, positions or 1 << 20)
        """The context length in tokens. 2**20 stands in for a model that names no limit."""

    @property
    def chats(self) -> bool:
        """Whether the model has a chat template."""
        return bool(self._tokenizer.chat_template)

    def continue_text(self, prompt: str) -> str:
        """Continues `prompt`, with a sliding window beyond the model's context length."""
        ids = self._tokenizer.encode(prompt) or self._tokenizer.encode("\n")
        if not ids:
            raise UserError(f"the tokenizer finds no tokens in {prompt!r:.80}; give another one")
        # The new tokens are decoded with the prompt, because some tokenizers drop a leading space.
        new = self._generate(ids, self._num_tokens)
        prompt_length = len(self._decode(ids))
        return self._decode(ids + new)[prompt_length:]

    def answer(self, messages: Sequence[dict[str, str]]) -> str:
        """Returns the assistant's next turn in this chat."""
        try:
            ids = self._tokenizer.apply_chat_template(
                list(messages), add_generation_prompt=True, return_dict=False
            )
        except TemplateError as error:
            raise UserError(f"the chat template refuses this: {one_line(error)}") from error
        return self._answer_to(ids)

    @cached_property
    def processor(self) -> PictureProcessor:
        """The export's processor of pictures. Raises UserError if it has none."""
        return PictureProcessor(self._tokenizer)

    def load_picture(self, path: Path) -> Image.Image:
        """Prepares a picture as the training did. Raises UserError."""
        try:
            picture = load_picture(path, self.processor.settings.side_max, path.name)
        except RowError as error:
            raise UserError(f"--image {path} is {error}") from error
        return self.processor.decode(picture.jpeg)

    def answer_about(
        self, images: Sequence[Image.Image], messages: Sequence[dict[str, str]]
    ) -> str:
        """Returns the assistant's next turn. The pictures belong to the first question."""
        chat: list[Message] = [dict(message) for message in messages]
        first = next(message for message in chat if message["role"] == "user")
        first["content"] = with_marks(str(first["content"]), len(images))
        try:
            text = self._tokenizer.apply_chat_template(
                for_template(chat), add_generation_prompt=True, tokenize=False
            )
            inputs = self.processor(text, images)
        except (*RENDER_ERRORS, StopIteration) as error:
            raise UserError(f"the model cannot take this chat: {one_line(error)}") from error
        ids = inputs.pop("input_ids")[0].tolist()
        inputs.pop("attention_mask", None)
        for name, value in inputs.items():
            dtype = self._dtype if value.is_floating_point() else value.dtype
            inputs[name] = value.to(self._model.device, dtype)
        return self._answer_to(ids, inputs).strip()

    def _answer_to(self, ids: list[int], other_inputs: Mapping[str, object] | None = None) -> str:
        if len(ids) >= self._length:
            raise UserError(
                f"the chat has {len(ids)} tokens and the model knows {self._length} positions; "
                "start a shorter one"
            )
        num_max = min(self._num_tokens, self._length - len(ids))
        return self._decode(self._generate(ids, num_max, other_inputs))

    def _generate(
        self, ids: list[int], num_max: int, other_inputs: Mapping[str, object] | None = None
    ) -> list[int]:
        """Returns up to `num_max` new tokens, without the end token, and sets `cut`."""
        new: list[int] = []
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(self._seed)
            self._seed = (self._seed + _SEED_STEP) % 2**64
            while len(new) < num_max:
                window = torch.tensor([(ids + new)[-self._length :]], device=self._model.device)
                # Once the context is full, the window slides by one token per call.
                num_free_positions = max(1, self._length - window.shape[1])
                num_new = min(num_max - len(new), num_free_positions)
                mask = torch.ones_like(window)
                tokens = self._model.generate(
                    window, attention_mask=mask, max_new_tokens=num_new, **(other_inputs or {})
                )
                new += tokens[0, window.shape[1] :].tolist()
                if new[-1] in self._ends:
                    self.cut = None
                    return new[:-1]
        is_full = num_max < self._num_tokens
        self.cut = f"the model's {self._length} positions" if is_full else f"--tokens {num_max}"
        return new

    def _decode(self, ids: list[int]) -> str:
        """Decodes tokens, including special ones, which the model may have learnt to write."""
        return str(self._tokenizer.decode(ids, clean_up_tokenization_spaces=False))


def _sampling_of(settings: GenerationConfig, default: Decoding) -> dict[str, object]:
    """Returns the settings that choose a token. Those of lengths, beams and caches are left out."""
    decoding = decoding_of(settings) or default
    keys = (*PENALTY_KEYS, *CUTOFF_KEYS) if decoding.temperature else PENALTY_KEYS
    return _arguments_of(decoding) | {key: getattr(settings, key) for key in keys}


def _arguments_of(decoding: Decoding) -> dict[str, object]:
    return {"do_sample": True, **asdict(decoding)} if decoding.temperature else {}


def tokenizer_source(directory: Path) -> str:
    """Returns the export's folder, or its base if it is an adapter without a tokenizer."""
    if (directory / earlier.ADAPTER_CONFIG).exists() and not has_tokenizer(directory):
        return earlier.base_of(directory)
    return str(directory)


def _load(directory: Path, device: str, *, takes_pictures: bool = False) -> PreTrainedModel:
    """Loads a whole model, or an adapter on its base."""
    source = str(directory)
    revision = None
    adapter_bytes = 0
    is_adapter = (directory / earlier.ADAPTER_CONFIG).exists()
    if is_adapter:
        source = earlier.base_of(earlier.adapter_folder(source))
        revision = earlier.adapter_config(directory).get("revision")
        adapter_bytes = sum(each.stat().st_size for each in directory.glob(earlier.ADAPTER_WEIGHTS))
    config = AutoConfig.from_pretrained(source, revision=revision, trust_remote_code=False)
    placement = place_model(config, adapter_bytes, device)
    if placement and placement.precision == "4bit":
        if revision and not Path(source).is_dir():
            source = snapshot_download(source, revision=revision, allow_patterns=_MODEL_FILES)
        with avoiding_fp16():  # Some models overflow it, and a few answers need little speed.
            model = load_checkpoint(source, "4bit", placement.device, keeps_towers=takes_pictures)
    else:
        arguments: dict[str, object] = {"device_map": placement.device} if placement else {}
        if placement and placement.precision != _stored_precision(config):
            arguments["dtype"] = torch.bfloat16
        model = load_model(
            auto_class(config), source, revision=revision, use_safetensors=True, **arguments
        )
    if is_adapter:
        from p2pdiloco.models.earlier_weights import with_adapter  # importing peft takes a second

        with_adapter(model, directory)
        adapt_by_tokens(model)
    return model


def _stored_precision(config: PretrainedConfig) -> Precision:
    if is_4bit(config):
        return "4bit"
    return "bf16" if getattr(config.dtype, "itemsize", 4) < 4 else "float32"


def place_model(config: PretrainedConfig, adapter_bytes: int, wanted: str) -> ModelPlacement | None:
    """Chooses the device and precision, with the same fallbacks as a learner.

    Returns None if nothing fits. The weights then stay mapped from their files, and the system
    pages them in and out.
    """
    stored = _stored_precision(config)
    device = choose_device(wanted)
    fallbacks = _PRECISIONS[_PRECISIONS.index(stored) + 1 :]
    if not find_spec("bitsandbytes"):
        fallbacks = tuple(each for each in fallbacks if each != "4bit")
    needs = partial(needed_bytes, run_of(config), adapter_bytes)
    try:
        placement = find_placement([stored, *fallbacks], needs, device)
    except NoRoom as error:
        logger.warning("warning: this will be slow, since the model %s", error)
        return None
    activate(placement.device, is_exact=True)
    if placement.device != device:
        logger.warning("warning: this runs on the CPU, since %s lacks the free memory", device)
    if placement.precision != stored:
        words = "warning: the model is rounded to %s, to fit the memory of %s"
        logger.warning(words, placement.precision, placement.device)
    return placement
