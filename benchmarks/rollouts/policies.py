"""Who plays the dialogues of `workload.py`: a preset or a checkpoint that has practised them.

    python -m benchmarks.rollouts.policies CHECKPOINT_DIR OUT_DIR     lets a pretrained one practise

A policy in RL knows the form of its environment's answers; so do these after some minutes. Their
text is as regular as the dialogues are: an upper bound for free prose. A checkpoint that has not
practised can be measured as well. Each checkpoint finds one dialogue as an example in its prompt.
"""

import random
import sys
from pathlib import Path

import torch
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LinearLR
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    PreTrainedModel,
    PreTrainedTokenizerBase,
)

from benchmarks.rollouts.workload import (
    BRISK,
    SEQUENCE_LENGTH,
    SLOW,
    ByteCodec,
    Codec,
    Policy,
    dialogue,
)
from p2pdiloco.models.presets import build_model
from p2pdiloco.spec import ModelSpec


def trained() -> Policy:
    """The tiny preset. It practises windows longer than a dialogue: beyond them it would babble."""
    model = preset("tiny", SEQUENCE_LENGTH)
    practise(model, ByteCodec(), steps=300, windows=8, window_tokens=384, learning_rate=3e-3)
    return Policy("tiny, trained", model, ByteCodec(), frozenset(b"\n"), "", BRISK)


def pretrained(directory: Path) -> Policy:
    model, tokenizer = _loaded(directory)
    example = f"Look words up with the tool, one after the other.\n{dialogue(random.Random(1))}\n"
    ends = frozenset({int(tokenizer.eos_token_id), *tokenizer.encode("\n")})
    return Policy(directory.name, model.eval(), tokenizer, ends, example, SLOW)


def preset(name: str, sequence_length: int) -> PreTrainedModel:
    """With random weights."""
    model: PreTrainedModel = build_model(
        ModelSpec.model_validate({"preset": name}), 0, sequence_length
    )
    return model


def practise(
    model: PreTrainedModel,
    codec: Codec,
    *,
    steps: int,
    windows: int,
    window_tokens: int,
    learning_rate: float,
) -> None:
    """So many steps of AdamW on so many windows of dialogues each; then ready to generate."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=learning_rate, fused=True)
    schedule = LinearLR(optimizer, 1.0, 0.0, steps)
    rng = random.Random(0)
    for _ in range(steps):
        batch = torch.tensor([_window(codec, rng, window_tokens + 1) for _ in range(windows)])
        logits = model(input_ids=batch[:, :-1]).logits
        loss = cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    print(f"practised to {loss.item():.3f} nats per token", file=sys.stderr)
    model.eval()


def _window(codec: Codec, rng: random.Random, num_tokens: int) -> list[int]:
    tokens: list[int] = []
    while len(tokens) < num_tokens:
        tokens += codec.encode(dialogue(rng))
    return tokens[:num_tokens]


def main(source: Path, destination: Path) -> None:
    model, tokenizer = _loaded(source)
    practise(model, tokenizer, steps=60, windows=4, window_tokens=192, learning_rate=2e-4)
    model.save_pretrained(destination)
    tokenizer.save_pretrained(destination)


def _loaded(directory: Path) -> tuple[PreTrainedModel, PreTrainedTokenizerBase]:
    model = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32)
    return model, AutoTokenizer.from_pretrained(directory)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
