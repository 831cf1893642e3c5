"""Runs the models on the test rows.

One pass gives a row's loss and tells whether greedy decoding would answer it exactly, as in the
evaluation of `train`. Text is generated only for the rows that a model misses.
"""

import gc
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import batched, chain, islice
from statistics import median

import numpy as np
from transformers import PreTrainedModel, PreTrainedTokenizerBase

from p2pdiloco.data.records import Example
from p2pdiloco.errors import UserError
from p2pdiloco.export.modelfile import end_tokens_of
from p2pdiloco.learn.evaluate import greedy_tokens
from p2pdiloco.learn.exact_match import Graded, loss_and_matches
from p2pdiloco.learn.paired_losses import ExampleLoss, mean_loss
from p2pdiloco.tasks.chat import ANSWER_TOKENS, SHORT_ANSWER_TOKENS
from p2pdiloco_daemon.owner.preflight.model_placement import showing_load
from p2pdiloco_daemon.system.progress import EXAMPLE, progress_bar
from p2pdiloco_daemon.workflows.evaluate.candidates import Candidate, Checkpoint
from p2pdiloco_daemon.workflows.evaluate.rows import Rows, TokenizedRows

PIECE_EXAMPLES = 128
"""The examples that are scored in one call, and so between two reports of progress."""
BATCH_TOKENS = 8192
"""The tokens of the prompts and answers that are generated together. Their keys and values then fit
beside the model. Each step reads all weights, so 64 answers cost a CPU only twice as much as 4."""
WORST_ROWS = 20
"""Long answers seldom match exactly, so this many rows with the highest loss count as missed. A
CPU needs about a minute to answer them."""
ANSWER_ROOM = 2
"""A model may write this many times as much as the longest of the expected answers."""
CUT_MARK = " [cut]"


@dataclass(frozen=True, slots=True)
class Miss:
    """An answer that the model did not give, and the one that it gave."""

    expected: str
    answer: str


@dataclass(slots=True)
class Scores:
    """A model's results, each by the index of its row."""

    losses: dict[int, list[ExampleLoss]]
    """The loss of each of the row's examples. Only a long row has several."""
    are_right: dict[int, bool]
    """Whether all answers of the row match exactly. It is empty unless answers are short."""
    misses: dict[int, Miss] = field(default_factory=dict)
    """The first wrong answer in each missed row. It is empty for a base."""


@dataclass(frozen=True, slots=True)
class Job:
    """A model with its examples."""

    model: Candidate
    rows: TokenizedRows
    is_base: bool = False


@dataclass(frozen=True, slots=True)
class Turn:
    """The tokens of one answer in an example, and those before it."""

    prompt: list[int]
    answer: list[int]


def turns_in(examples: Sequence[Example]) -> Iterator[Turn]:
    """Yields a turn for each answer, which is an unbroken run of target tokens."""
    for sequence in chain.from_iterable(each.sequences() for each in examples):
        tokens = sequence.tokens.tolist()
        # These are the positions at which a run of targets starts or ends, in turn.
        edges = 1 + np.flatnonzero(np.diff(sequence.is_target[1:], prepend=False, append=False))
        for start, end in batched(edges.tolist(), 2, strict=True):
            yield Turn(tokens[:start], tokens[start:end])


def score_all(
    jobs: Sequence[Job], rows: Rows, device: str, *, wants_long_answers: bool
) -> list[Scores]:
    """Returns the scores of each job, and loads each checkpoint once. Raises UserError."""
    sizes = [sum(each.num_targets for each in row) for row in jobs[-1].rows.examples.values()]
    are_short = rows.has_answers and median(sizes) <= SHORT_ANSWER_TOKENS
    length = rows.data.sequence_length
    by_checkpoint: dict[Checkpoint, list[int]] = {}
    for index, job in enumerate(jobs):
        by_checkpoint.setdefault(job.model.checkpoint, []).append(index)
    scores: dict[int, Scores] = {}
    for checkpoint, indexes in by_checkpoint.items():
        with showing_load():
            model = checkpoint.load(device)
        for index in indexes:
            job = jobs[index]
            with job.model.applied(model):
                scores[index] = _scores(model, job, length, are_short=are_short)
                if not job.is_base and (are_short or wants_long_answers):
                    _add_misses(scores[index], model, job, length)
        del model
        gc.collect()  # A model has cycles, and the next one needs its memory.
    return [scores[index] for index in range(len(jobs))]


def _scores(model: PreTrainedModel, job: Job, length: int, *, are_short: bool) -> Scores:
    examples = list(chain.from_iterable(job.rows.examples.values()))
    graded: list[Graded] = []
    with progress_bar(f"scoring {job.model.name}", EXAMPLE) as progress:
        for piece in batched(examples, PIECE_EXAMPLES, strict=False):
            progress(len(graded), len(examples))
            graded += loss_and_matches(model, list(piece), length)
    if not all(math.isfinite(each.loss.loss) for each in graded):
        raise UserError(
            f"the loss of {job.model.name} is not a finite number; its training has diverged, or "
            "its weights are damaged"
        )
    in_order = iter(graded)
    by_row = {index: list(islice(in_order, len(own))) for index, own in job.rows.examples.items()}
    losses = {index: [each.loss for each in own] for index, own in by_row.items()}
    are_right = {index: all(each.is_match for each in own) for index, own in by_row.items()}
    return Scores(losses, are_right if are_short else {})


def _add_misses(scores: Scores, model: PreTrainedModel, job: Job, length: int) -> None:
    """Generates the model's answers to the rows that it has missed, and adds them to `scores`.

    A row is counted as right after all if the model writes the expected text with other tokens.
    """
    if scores.are_right:
        missed = [index for index, is_right in scores.are_right.items() if not is_right]
    else:
        by_loss = sorted(scores.losses, key=lambda index: -mean_loss(scores.losses[index]))
        missed = by_loss[:WORST_ROWS]
    turns = {index: list(turns_in(own)) for index, own in job.rows.examples.items()}
    longest = max(len(turn.answer) for own in turns.values() for turn in own)
    room = min(ANSWER_ROOM * longest, max(longest, ANSWER_TOKENS))
    asked = [turn for index in missed for turn in turns[index]]
    answers = iter(_answers(model, job.model, asked, room, length))
    for index in missed:
        pairs = list(islice(answers, len(turns[index])))
        first = next((each for each in pairs if each.answer != each.expected), None)
        if first:
            scores.misses[index] = first
        elif scores.are_right:
            scores.are_right[index] = True


def _answers(
    model: PreTrainedModel, candidate: Candidate, turns: Sequence[Turn], room: int, length: int
) -> list[Miss]:
    """Returns each turn's expected answer beside the greedy one, of at most `room` tokens."""
    tokenizer = candidate.tokenizer
    ends = end_tokens_of(tokenizer, model.generation_config)
    found: dict[int, Miss] = {}
    with progress_bar(f"writing the answers of {candidate.name}", EXAMPLE) as progress:
        for batch in _batches(turns, room):
            progress(len(found), len(turns))
            prompts = [turns[index].prompt for index in batch]
            limits = [min(room, length + 1 - len(prompt)) for prompt in prompts]
            written = greedy_tokens(model, prompts, limits, ends, math.inf)
            for index, (tokens, is_cut) in zip(batch, written, strict=True):
                turn = turns[index]
                expected = [token for token in turn.answer if token not in ends]
                answer = _text_after(turn.prompt, tokens, tokenizer) + (CUT_MARK if is_cut else "")
                found[index] = Miss(_text_after(turn.prompt, expected, tokenizer), answer)
    return [found[index] for index in range(len(turns))]


def _batches(turns: Sequence[Turn], room: int) -> list[list[int]]:
    """Groups the indexes of turns with similar prompts, each of which is padded to the longest."""
    batches: list[list[int]] = []
    for index in sorted(range(len(turns)), key=lambda index: len(turns[index].prompt)):
        width = len(turns[index].prompt) + room
        if batches and (len(batches[-1]) + 1) * width <= BATCH_TOKENS:
            batches[-1].append(index)
        else:
            batches.append([index])
    return batches


def _text_after(prompt: list[int], tokens: list[int], tokenizer: PreTrainedTokenizerBase) -> str:
    """Decodes the tokens with their prompt, since some tokenizers drop a leading space."""
    start, whole = tokenizer.decode([prompt, prompt + tokens], clean_up_tokenization_spaces=False)
    return str(whole[len(start) :]).strip()
