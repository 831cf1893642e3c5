"""Evaluates a language model: its loss on examples, its predictions, and its greedy answers."""

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from inspect import signature
from itertools import takewhile

import numpy as np
import torch
from transformers import MaxTimeCriteria, PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.errors import UserError
from p2pdiloco.learn.inner_loop import next_token_loss
from p2pdiloco.learn.loss import target_loss
from p2pdiloco.learn.paired_losses import ExampleLoss, combined
from p2pdiloco.learn.pass_context import as_in_training, eval_mode
from p2pdiloco.learn.predictions import prediction_distance
from p2pdiloco.learn.text import Text, Tokenizer
from p2pdiloco.models.fragment_tensors import is_sharded
from p2pdiloco.models.hardware.accelerators import is_out_of_memory
from p2pdiloco.optim.merge import Vector, norm

_BATCH_TOKENS = 8192
"""Tokens per evaluation batch, where memory allows."""


@contextmanager
def evaluating(model: torch.nn.Module) -> Iterator[torch.device]:
    """Turns dropout and gradients off for the block, and yields the model's device."""
    with eval_mode(model), torch.no_grad():
        yield next(model.parameters()).device


def is_survivable(error: Exception, model: torch.nn.Module) -> bool:
    """Returns whether the error is a lack of memory that allows repeating or skipping the pass.

    A sharded model allows neither, because the other ranks would wait for the rest of the pass.
    """
    return is_out_of_memory(error) and not any(map(is_sharded, model.parameters()))


def in_pieces[T](
    model: torch.nn.Module, evaluate: Callable[[slice], T], count: int, size: int
) -> list[T]:
    """Calls `evaluate` on `count` items, `size` at a time, and returns the results.

    The size is halved whenever memory runs out, and the error is raised if even one item does not
    fit. A sharded model cannot repeat a pass, so it takes one item at a time, which needs less
    memory than any training step.
    """
    if any(map(is_sharded, model.parameters())):
        size = 1
    results: list[T] = []
    first = 0
    with evaluating(model):
        while first < count:
            try:
                results.append(evaluate(slice(first, first + size)))
                first += size
            except (MemoryError, RuntimeError) as error:
                size = min(size, count - first) // 2
                if not (size and is_out_of_memory(error)):
                    raise
    return results


def example_losses(model: torch.nn.Module, examples: Iterable[Example]) -> list[ExampleLoss]:
    """Returns each example's loss per target token.

    It evaluates one sequence at a time, which needs less memory than any training step.
    """

    def loss_of(sequence: Example) -> ExampleLoss:
        return ExampleLoss(target_loss(model, [sequence]).item(), sequence.num_targets)

    with as_in_training(model), evaluating(model):
        return [combined(list(map(loss_of, example.sequences()))) for example in examples]


def total_loss(model: torch.nn.Module, examples: Iterable[Example]) -> float:
    """Returns the summed loss of all target tokens, in nats."""
    return sum(each.loss * each.weight for each in example_losses(model, examples))


def held_out_loss(
    model: torch.nn.Module, text: Text, sequence_length: int, windows_per_block: int = 4
) -> float:
    """Returns the mean nats per byte, over windows that are spread evenly in each held-out block.

    A loss per byte makes models with different tokenizers comparable.
    """
    windows = _held_out_windows(text, sequence_length, windows_per_block)
    device = next(model.parameters()).device

    def summed_loss(piece: slice) -> float:
        batch = torch.from_numpy(np.stack(windows[piece]).astype(np.int64))
        return next_token_loss(model, batch.to(device)).item() * len(batch)

    batch_size = max(1, _BATCH_TOKENS // len(windows[0]))
    with as_in_training(model):
        sums = in_pieces(model, summed_loss, len(windows), batch_size)
    return sum(sums) / len(windows) / text.held_out_bytes_per_token


def sample_text(
    model: torch.nn.Module,
    tokenizer: Tokenizer,
    prompt: str,
    num_tokens: int,
    sequence_length: int,
    *,
    temperature: float = 0.8,
    seed: int = 0,
) -> str:
    """Continues the prompt by `num_tokens` sampled tokens. A temperature of 0 decodes greedily.

    Each token is drawn after a whole forward pass over the last `sequence_length` tokens. That is
    slow, but works the same on every model, and always uses all the context that the model was
    trained for. Raises UserError if the predictions are not finite, or if the prompt has no tokens.
    """
    generator = torch.Generator().manual_seed(seed)
    tokens = [int(token) for token in tokenizer.encode(prompt.encode() or b"\n")]
    num_prompt = len(tokens)
    if not tokens:
        raise UserError(
            f"the tokenizer finds no tokens in the prompt {prompt!r:.80}; give another prompt"
        )
    with evaluating(model) as device:
        for _ in range(num_tokens):
            window = torch.tensor([tokens[-sequence_length:]], device=device)
            logits = model(input_ids=window, use_cache=False).logits[0, -1].float().cpu()
            tokens.append(_sample_token(logits, temperature, generator))
    # Decode together with the prompt, since some tokenizers drop a leading space.
    whole_text = tokenizer.decode(tokens)
    prompt_text = tokenizer.decode(tokens[:num_prompt])
    return whole_text[len(prompt_text) :]


def greedy_tokens(
    model: PreTrainedModel,
    prompts: Sequence[Sequence[int]],
    limits: Sequence[int],
    ends: Sequence[int],
    time_s: float,
    other_inputs: Mapping[str, object] | None = None,
) -> list[tuple[list[int], bool]]:
    """Returns the greedy answer to each prompt, and whether its limit or the time has cut it short.

    An answer stops at one of `ends`, or at one of the model's own end tokens. The prompts form one
    batch if that fits the memory, since a 4-bit base may be unpacked for each pass. A single prompt
    may have `other_inputs`, such as those of its pictures.
    """
    # A model without positions may read the padding, as RWKV does.
    takes_padding = "position_ids" in signature(model.forward).parameters

    def answer(piece: slice) -> list[tuple[list[int], bool]]:
        share_s = time_s * len(prompts[piece]) / len(prompts)
        return _greedy_batch(
            model, prompts[piece], limits[piece], ends, share_s, other_inputs or {}
        )

    pieces = in_pieces(model, answer, len(prompts), len(prompts) if takes_padding else 1)
    return [each for piece in pieces for each in piece]


def probe_batch(text: Text, sequence_length: int, num_sequences: int) -> torch.Tensor:
    """Returns the starts of evenly spaced held-out blocks, as int64 [num_sequences, S].

    The batch is the same on every node. S is `sequence_length`, unless a block is shorter.
    """
    width = min(sequence_length, *(len(part) for part in text.held_out))
    blocks = np.linspace(0, len(text.held_out) - 1, num_sequences).astype(int)
    starts = [text.held_out[block].start for block in blocks]
    rows = [text.tokens[start : start + width] for start in starts]
    return torch.from_numpy(np.stack(rows).astype(np.int64))


def output_distributions(model: torch.nn.Module, probe: torch.Tensor) -> Vector:
    """Returns the distribution of the next token at each position of the probe, as f32 [N, V]."""
    with evaluating(model) as device:
        logits_bsv = model(input_ids=probe.to(device), use_cache=False).logits
    probabilities: Vector = torch.softmax(logits_bsv.float().flatten(0, 1), dim=-1).cpu().numpy()
    return probabilities


def output_disagreement(distributions: Sequence[Vector]) -> float:
    """Returns the mean Jensen-Shannon distance over all pairs of distributions, each f32 [N, V]."""
    return _mean_over_pairs(distributions, prediction_distance)


def parameter_disagreement(vectors: Sequence[Vector]) -> float:
    """Returns the mean Euclidean distance over all pairs of the workers' flat parameters."""
    return _mean_over_pairs(vectors, lambda a, b: norm(a - b))


def _greedy_batch(
    model: PreTrainedModel,
    prompts: Sequence[Sequence[int]],
    limits: Sequence[int],
    ends: Sequence[int],
    time_s: float,
    other_inputs: Mapping[str, object],
) -> list[tuple[list[int], bool]]:
    ends = [*ends, *_end_tokens_of(model)]
    timer = MaxTimeCriteria(time_s)
    answers: list[list[int]] = [[] for _ in prompts]
    is_cut = [True for _ in prompts]
    # A row leaves the batch at its limit, or it would run past the model's last position.
    while rows := [n for n, limit in enumerate(limits) if is_cut[n] and len(answers[n]) < limit]:
        num_max = min(limits[n] - len(answers[n]) for n in rows)
        starts = [[*prompts[n], *answers[n]] for n in rows]
        written = _generate(model, starts, num_max, ends, timer, other_inputs)
        for n, tokens in zip(rows, written, strict=True):
            answers[n] += takewhile(lambda token: token not in ends, tokens)
            is_cut[n] = set(ends).isdisjoint(tokens)
        if len(written[0]) < num_max:  # the time is up, or all have ended
            break
    return list(zip(answers, is_cut, strict=True))


def _end_tokens_of(model: PreTrainedModel) -> list[int]:
    """Returns the model's own end tokens. Its config may name none, one or several."""
    configured = model.generation_config.eos_token_id
    if isinstance(configured, int):
        return [configured]
    return list(configured or ())


def _generate(
    model: PreTrainedModel,
    rows: Sequence[list[int]],
    num_max: int,
    ends: Sequence[int],
    timer: MaxTimeCriteria,
    other_inputs: Mapping[str, object],
) -> list[list[int]]:
    """Decodes up to `num_max` tokens greedily after each row. The rows are padded on the left."""
    width = max(map(len, rows))
    with evaluating(model) as device:
        padded = torch.tensor([[-1] * (width - len(row)) + row for row in rows], device=device)
        written: list[list[int]] = model.generate(
            padded.clamp(min=0),
            attention_mask=(padded >= 0).long(),
            max_new_tokens=num_max,
            stopping_criteria=[timer],
            eos_token_id=ends or None,
            pad_token_id=0,
            do_sample=False,
            num_beams=1,
            repetition_penalty=1.0,
            use_cache=True,
            **other_inputs,
        )[:, width:].tolist()
    return written


def _sample_token(logits: torch.Tensor, temperature: float, generator: torch.Generator) -> int:
    """Samples a token from float32 logits. Raises UserError if the largest logit is not finite."""
    largest = float(logits.max())
    if not math.isfinite(largest):
        raise UserError(
            f"the model cannot write text: a prediction is {largest}, expected a finite number; "
            "its training has diverged or its weights are damaged, so use an earlier model"
        )
    if temperature == 0:
        return int(logits.argmax())
    probabilities = torch.softmax(logits / temperature, 0)
    return int(torch.multinomial(probabilities, 1, generator=generator))


def _held_out_windows(text: Text, sequence_length: int, windows_per_block: int) -> list[np.ndarray]:
    """Returns views of `sequence_length` + 1 tokens, or of fewer if a held-out block is shorter."""
    width = min(sequence_length + 1, *(len(part) for part in text.held_out))
    starts = [
        int(start)
        for part in text.held_out
        for start in np.linspace(part.start, part.stop - width, windows_per_block)
    ]
    return [text.tokens[start : start + width] for start in starts]


def _mean_over_pairs[Worker](
    workers: Sequence[Worker], distance: Callable[[Worker, Worker], float]
) -> float:
    """Returns the mean distance over all pairs of workers, or 0 for a single worker."""
    distances = [distance(a, b) for a, b in itertools.combinations(workers, 2)]
    return sum(distances) / len(distances) if distances else 0.0
