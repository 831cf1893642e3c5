"""Evaluates a language model: its loss on examples, its predictions, and its greedy answers."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from inspect import signature
from itertools import takewhile

import torch
from transformers import MaxTimeCriteria, PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.learn.loss import target_loss
from p2pdiloco.learn.paired_losses import ExampleLoss, combined
from p2pdiloco.learn.pass_context import as_in_training, eval_mode
from p2pdiloco.models.fragment_tensors import is_sharded
from p2pdiloco.models.hardware.accelerators import is_out_of_memory
from p2pdiloco.optim.merge import Vector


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


def output_distributions(model: torch.nn.Module, probe: torch.Tensor) -> Vector:
    """Returns the distribution of the next token at each position of the probe, as f32 [N, V].

    `probe` has the tokens [B, S], and N = B S. `predictions.py` compares such distributions.
    """
    with evaluating(model) as device:
        logits_bsv = model(input_ids=probe.to(device), use_cache=False).logits
    probabilities: Vector = torch.softmax(logits_bsv.float().flatten(0, 1), dim=-1).cpu().numpy()
    return probabilities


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
