"""The task `pictures`: predict the answers of chats about pictures (docs/how-to/pictures.md).

It works like the task `chat`. Each picture takes some placeholder tokens of the sequence, its
*slots*. The model's frozen image encoder, the *tower*, supplies their embeddings.
"""

import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain
from pathlib import Path

import torch
from transformers import GenerationConfig, PreTrainedModel

from p2pdiloco.data.image_chat.processor import SETTINGS_FILES, PictureProcessor
from p2pdiloco.data.records import Example, PictureExample
from p2pdiloco.learn.evaluate import greedy_tokens
from p2pdiloco.learn.exact_match import Graded, padded_loss_and_matches
from p2pdiloco.learn.loss import Objective
from p2pdiloco.learn.packing import Batch, Row
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.models.picture_tower import split_off_tower, tower_of
from p2pdiloco.models.run_model import rebuild_model
from p2pdiloco.tasks.base import Prompt
from p2pdiloco.tasks.chat import QUESTION_MARKER, ChatTask

EXPECTED_CHARACTERS_MAX = 80
"""The most characters of the data's answer that are shown with a prompt. They stand in for the
picture, which a terminal cannot show."""


@dataclass(frozen=True, slots=True)
class PicturePrompt(Prompt):
    """A prompt with its pictures, as JPEG files."""

    pictures: tuple[bytes, ...]


class PictureObjective(Objective):
    """Next-token cross-entropy with one chat in each row.

    Chats do not share rows, because some models number the positions of a picture in their own way,
    or let its tokens attend to each other.
    """

    packs_rows = False

    def collate(self, rows: Sequence[Row]) -> Batch:
        batch = super().collate(rows)
        inputs = tower_of(self.model).inputs(self.model, list(chain(*rows)), batch.inputs_bs)
        return replace(batch, other_inputs=inputs)


class PictureTask(ChatTask):
    """Trains an adapter on the text layers of a vision-language model."""

    def model(self, precision: Precision = "float32", device: str = "cpu") -> PreTrainedModel:
        processor = self.processor  # A missing library is named before the weights are loaded.
        base = load_checkpoint(str(self.files.base), precision, device, keeps_towers=True)
        split_off_tower(base, processor)
        return rebuild_model(self.spec, self.files, base=base).model

    @cached_property
    def processor(self) -> PictureProcessor:
        return PictureProcessor(self.tokenizer)

    def require_faithful(self, model: PreTrainedModel) -> None:
        tower_of(model).require_faithful(model)

    def objective(self, model: PreTrainedModel) -> PictureObjective:
        return PictureObjective(model)

    def prefix_tokens(self) -> int:
        return 0

    def predictions(self, model: PreTrainedModel) -> bytes:
        return b""  # A probe of tokens alone would leave the pictures' slots empty.

    def _loss_and_matches(self, model: PreTrainedModel, examples: list[Example]) -> list[Graded]:
        collate = self.objective(model).collate
        return padded_loss_and_matches(model, examples, self.spec.data.sequence_length, collate)

    def prompts(self) -> Iterator[Prompt]:
        for example, prompt in zip(self.held_out, super().prompts(), strict=True):
            assert isinstance(example, PictureExample)
            pictures = self._pictures_within(prompt.tokens, example)
            opening = self._frame.partition(QUESTION_MARKER)[0].strip()
            question = prompt.text.strip().removeprefix(opening).strip()
            expected = self._text_of(example.tokens[example.is_target].tolist()).strip()
            text = f"{'[picture] ' * len(pictures)}{question}"
            text += f" (the data's answer: {expected[:EXPECTED_CHARACTERS_MAX]})"
            yield PicturePrompt(prompt.tokens, text, prompt.answer_tokens_max, pictures)

    def _pictures_within(self, tokens: Sequence[int], example: PictureExample) -> tuple[bytes, ...]:
        """Returns the pictures whose slots lie within `tokens`, a prefix of the example."""
        num_free = self.processor.num_slots(tokens)
        for count, jpeg in enumerate(example.pictures):
            if num_free <= 0:
                return example.pictures[:count]
            num_free -= self.processor.expansion(*self.processor.decode(jpeg).size).num_slots
        return example.pictures

    def _written(
        self, model: PreTrainedModel, prompts: Sequence[Prompt], limits: list[int], time_s: float
    ) -> list[tuple[list[int], bool]]:
        written = []
        for prompt, limit in zip(prompts, limits, strict=True):
            pictures = prompt.pictures if isinstance(prompt, PicturePrompt) else ()
            tokens_bs = torch.tensor([prompt.tokens], device=model.device)
            inputs = tower_of(model).prompt_inputs(model, pictures, tokens_bs)
            share_s = time_s / len(prompts)
            ends = self.end_tokens()
            written += greedy_tokens(model, [prompt.tokens], [limit], ends, share_s, inputs)
        return written

    def write_settings(self, folder: Path, generation: GenerationConfig) -> list[str]:
        """Adds the run's picture settings, so that the processor of the export does not tile."""
        for name in SETTINGS_FILES:
            if (self.files.tokenizer / name).exists():
                shutil.copyfile(self.files.tokenizer / name, folder / name)
        return super().write_settings(folder, generation)

    def _changes_template(self) -> bool:
        return True  # The checkpoint's tokenizer and its processor may have different templates.
