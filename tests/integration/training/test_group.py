"""Two gloo ranks, as replicas and as shards, take the steps of one process."""

import copy
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from two_ranks import on_two_ranks

from benchmarks.harness.model_measures import held_out_loss, total_loss
from benchmarks.harness.planned_step import plain_path
from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.row_formats import RowFormat
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.data.sharding.stream import DealtStream, ShardStream
from p2pdiloco.learn import cross_entropy, muon
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.parallel import Replicas, Shards
from p2pdiloco.learn.text import ByteTokenizer, split_text
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.hardware.sharding import reshard, shard_model
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.models.presets import build_model, parameter_shapes
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.protocol.blocks import packed
from p2pdiloco.spec import AdapterSpec, InnerSpec, ModelSpec
from p2pdiloco.spec.files import shard_name
from p2pdiloco.tasks.base import Score
from p2pdiloco_daemon.training.learner.child.group import Group
from p2pdiloco_daemon.training.learner.messages import LearnerSettings

pytestmark = [
    pytest.mark.loopback,
    pytest.mark.skipif(sys.platform != "linux", reason="the ranks are forked"),
]

LLAMA = {
    "model_type": "llama",
    "vocab_size": 31,
    "hidden_size": 16,
    "intermediate_size": 13,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "initializer_range": 0.3,
    "tie_word_embeddings": True,
}
EXPERTS = LLAMA | {
    "model_type": "mixtral",
    "intermediate_size": 12,
    "num_local_experts": 5,
    "router_aux_loss_coef": 0.0,
}
LEAVE = 99
"""No signal of a group, so that `serve` ends with a ValueError."""


class Examples:
    """Of unequal lengths and numbers of targets."""

    def __init__(self) -> None:
        self.cursor = 0
        self.skip = 0

    def next_batch(self, batch_size: int) -> Sequence[Example]:
        self.cursor, self.skip = self.cursor + batch_size + self.skip, 0
        random = np.random.default_rng(self.cursor)
        lengths = random.permutation(range(4, 14))[:batch_size]
        return [Example(random.integers(31, size=n), np.arange(n) > n % 3) for n in lengths]


@dataclass
class LossEvaluator:
    model: torch.nn.Module

    def evaluate(self, sample_share: float = 1.0, digest: str = "") -> Score:
        loss = total_loss(self.model, Examples().next_batch(round(2 * sample_share)))
        return Score(loss, loss)

    def predictions(self) -> bytes:
        return bytes([round(self.evaluate().nats_per_token)])


def _llama() -> Any:
    return build_model(ModelSpec(config=LLAMA), 0, 16)


def _experts() -> Any:
    return build_model(ModelSpec(config=EXPERTS), 0, 16)


def _lora(dtype: torch.dtype = torch.float32) -> Any:
    model = _llama().to(dtype)
    add_adapter(model, AdapterSpec(rank=1, dropout=0.0), 0)
    return model


def _with_rare_parameter() -> Any:
    """Only the example with 13 tokens uses it, if a batch has that."""

    def add(norm: Any, _inputs: object, output: torch.Tensor) -> torch.Tensor:
        return output + norm.rare if output.shape[1] == 12 else output

    model = _llama()
    model.model.norm.rare = torch.nn.Parameter(torch.ones(16))
    model.model.norm.register_forward_hook(add)
    return model


def _loop(model: Any, spec: InnerSpec, fit: Fit, is_sharded: bool | None = None) -> InnerLoop:
    fragments = plan_fragments(parameter_shapes(model), 2, ())
    model = copy.deepcopy(model)
    if is_sharded:
        shard_model(model, "cpu")
    loop = InnerLoop(model, Examples(), spec, fragments, fit=fit)
    if is_sharded is not None:
        loop.parallelism = Shards() if is_sharded else Replicas()
    return loop


def _lead(loop: InnerLoop, script: Callable[[Group], None]) -> None:
    """Rank 0 runs the script while the other rank serves."""
    group = Group(loop, LossEvaluator(loop.model))
    if dist.get_rank() == 0:
        script(group)
        group._ranks.send(LEAVE)
    else:
        with pytest.raises(ValueError, match=str(LEAVE)):
            group.serve()


def _weights(trainer: Group | InnerLoop) -> np.ndarray:
    vectors = [np.empty(fragment.size, np.float32) for fragment in trainer.fragments]
    for p, vector in enumerate(vectors):
        trainer.read_fragment(p, vector)
    return np.concatenate(vectors)


def _step_alike(group: Group, alone: InnerLoop, folder: Path) -> None:
    """The first moments are the clipped gradients' mean, so these are compared, too."""
    ours, theirs = group.step(), alone.step()
    assert (ours.loss, ours.tokens) == (pytest.approx(theirs.loss, rel=1e-4), theirs.tokens)
    assert (group.tokens, group.learning_rate) == (alone.tokens, alone.learning_rate)
    np.testing.assert_allclose(_weights(group), _weights(alone), atol=2e-4)
    group.save(folder / "group")
    alone.save(folder / "alone")
    saved, expected = load_file(folder / "group"), load_file(folder / "alone")
    torch.testing.assert_close(saved, expected, rtol=1e-3, atol=1e-5)


def _live_alike(alone: InnerLoop, folder: Path, group: Group) -> None:
    _step_alike(group, alone, folder)
    expected = LossEvaluator(alone.model).evaluate().nats_per_token
    assert group.evaluate().nats_per_token == pytest.approx(expected, rel=1e-4)
    on_half = LossEvaluator(alone.model).evaluate(0.5).nats_per_token
    assert group.evaluate(0.5).nats_per_token == pytest.approx(on_half, rel=1e-4)
    assert group.predictions() == LossEvaluator(alone.model).predictions()
    group.configure(LearnerSettings(progress=2, peaks=(0.003, 0.007)))
    alone.set_peaks(0.003, 0.007), alone.follow(2)
    for trainer in (group, alone):
        for p, fragment in enumerate(trainer.fragments):
            trainer.rebase_fragment(p, np.full(fragment.size, 0.01, np.float32), 0.9, 1, 1)
    _step_alike(group, alone, folder)


def _compare(model: Any, optimizer: str, batch_size: int, fit: Fit, folder: Path) -> None:
    spec = InnerSpec(optimizer=optimizer, batch_size=batch_size, warmup_steps=4, clip_norm=0.5)
    for is_sharded in (False, True):
        alone = _loop(model, spec, Fit("float32", batch_size))
        _lead(_loop(model, spec, fit, is_sharded), partial(_live_alike, alone, folder))
        dist.barrier()
        restarted = _loop(model, spec, fit, is_sharded)
        restarted.load(folder / "alone")
        dist.barrier()
        _lead(restarted, partial(_go_on_alike, alone, folder))


def _go_on_alike(alone: InnerLoop, folder: Path, group: Group) -> None:
    vectors = np.split(_weights(alone), [alone.fragments[0].size])
    group.configure(LearnerSettings(progress=3, peaks=(0.003, 0.007)))
    alone.set_peaks(0.003, 0.007), alone.follow(3)
    for trainer in (group, alone):
        for p, vector in enumerate(vectors):
            trainer.overwrite_fragment(p, vector)
    _step_alike(group, alone, folder)


def before_compare_all() -> None:
    """These import for seconds."""
    _lora(), _experts()


def _compare_all(folder: str) -> None:
    muon.has_native_bf16 = lambda device: False  # whose rounding would hide a mistake
    _compare(_llama(), "adamw", 5, Fit("float32", 2), Path(folder))
    _compare(_llama(), "muon", 1, Fit("float32", 1), Path(folder))
    _compare(_experts(), "muon", 3, Fit("float32", 1, gradient_checkpointing=True), Path(folder))
    _compare(_lora(), "muon", 4, Fit("float32", 2), Path(folder))
    with pytest.MonkeyPatch.context() as patch:  # some passes have more targets, and some fewer
        patch.setattr(cross_entropy, "LOGIT_CHUNK_VALUES", 9 * LLAMA["vocab_size"])
        _compare(_llama(), "adamw", 10, Fit("float32", 1), Path(folder))
    model, spec, fit = _lora(torch.bfloat16), InnerSpec(batch_size=2), Fit("bf16", 1)
    alone, loop = _loop(model, spec, fit), _loop(model, spec, fit, True)
    with plain_path():  # shards have no fused layers, which round differently in bf16
        assert loop.step().loss == pytest.approx(alone.step().loss)


@pytest.mark.exhaustive
def test_steps_scores_and_checkpoints_equal_those_of_one_device(tmp_path: Path) -> None:
    on_two_ranks(_compare_all, str(tmp_path))


@contextmanager
def _on_rank_1(loop: InnerLoop, change: Callable[[torch.Tensor], torch.Tensor]) -> Iterator[None]:
    def hook(_norm: object, _inputs: object, output: torch.Tensor) -> torch.Tensor:
        return change(output) if dist.get_rank() == 1 else output

    with loop.model.model.norm.register_forward_hook(hook):
        yield


def _lacking_memory(output: torch.Tensor) -> torch.Tensor:
    if len(output) > 1:
        raise torch.OutOfMemoryError
    return output


def _meet_mishaps() -> None:
    spec, fit = InnerSpec(optimizer="adamw", batch_size=10), Fit("float32", 1)
    for is_sharded in (False, True):
        alone, loop = (_loop(_with_rare_parameter(), spec, fit, how) for how in (None, is_sharded))
        alone._packs = loop._packs = False  # or other rows would be as long as the rare one
        loop.stream.skip = dist.get_rank()  # as if a shard of the data had just arrived
        assert loop.step().loss == pytest.approx(alone.step().loss)
        before = _weights(loop)
        np.testing.assert_allclose(before, _weights(alone), atol=1e-6)
        with _on_rank_1(loop, lambda output: output * math.nan):
            assert loop.step().tokens == 0
        assert np.array_equal(_weights(loop), before)

    alone, loop = (_loop(_llama(), spec, Fit("float32", 2), how) for how in (None, False))
    with _on_rank_1(loop, _lacking_memory):
        assert loop.step().loss == pytest.approx(alone.step().loss)
    assert loop.fit.micro_batch_size == (2, 1)[dist.get_rank()]
    np.testing.assert_allclose(_weights(loop), _weights(alone), atol=1e-6)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(torch.OutOfMemoryError):
        patch.setattr(Replicas, "clip", lambda *_: _lacking_memory(torch.ones(2)))
        loop.step()  # a rank that repeated its passes would sum them with the others' next step

    loop = _loop(_llama(), spec, Fit("float32", 5), True)
    loop.model.model.norm.register_forward_hook(lambda _m, _i, output: _lacking_memory(output))
    text = split_text(bytes(range(29)) * 8000, ByteTokenizer())
    assert held_out_loss(loop.model, text, 8) == pytest.approx(held_out_loss(_llama(), text, 8))
    reshard(loop.model)
    with pytest.raises(MemoryError, match="micro-batches of 5"):
        loop.step()


def _read_dealt_blocks() -> None:
    scratch = TemporaryDirectory()
    folder = Path(scratch.name)
    text = bytes(range(29)) * 8000
    rows = [text[start : start + 9] for start in range(0, len(text) - 9, 8)]
    Shard.write(folder / shard_name(0), RowFormat(1, has_mask=False).header, rows)
    model, spec = _llama(), InnerSpec(optimizer="adamw", batch_size=4)
    fragments = plan_fragments(parameter_shapes(model), 2, ())
    alone, loop = (
        InnerLoop(
            copy.deepcopy(model), DealtStream(ShardStream(folder, 1, 0, "a")), spec, fragments
        )
        for _ in range(2)
    )
    loop.parallelism = Replicas()

    def step_alike(group: Group) -> None:
        group.configure(LearnerSettings(blocks=packed([(100, 200)]))), alone.deal([(100, 200)])
        result, expected = group.step(), alone.step()
        assert result.loss == pytest.approx(expected.loss) and result.blocks == ((100, 101),)

    _lead(loop, step_alike)


def test_all_ranks_read_the_blocks_that_were_dealt() -> None:
    on_two_ranks(_read_dealt_blocks)


@pytest.mark.essential
def test_what_befalls_one_rank_leaves_all_in_step() -> None:
    on_two_ranks(_meet_mishaps)
