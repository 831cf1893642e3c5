"""Steps, counters, fragments and resuming."""

from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.local_model import learning_rate_at
from p2pdiloco.learn.mixed_precision import bf16_is_faster
from p2pdiloco.learn.text import ByteTokenizer, Text, TextStream, split_text
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.models.presets import build_model, embedding_names, parameter_shapes
from p2pdiloco.optim.fragments import Fragment, plan_fragments
from p2pdiloco.spec import AdapterSpec, InnerSpec, ModelSpec

SEQUENCE = 16
SPEC = InnerSpec(batch_size=2, warmup_steps=4)
MUON = InnerSpec(batch_size=2, warmup_steps=4, optimizer="muon")
MODEL = ModelSpec(
    config={
        "model_type": "llama",
        "vocab_size": 256,
        "hidden_size": 16,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
        "intermediate_size": 24,
        "tie_word_embeddings": True,
    }
)


@pytest.fixture(scope="module")
def text() -> Text:
    return split_text(bytes(np.arange(60 * 4096, dtype=np.uint32) % 251), ByteTokenizer())


@pytest.fixture(autouse=True)
def _one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def make_loop(text: Text, spec: InnerSpec = SPEC, num_fragments: int = 3) -> InnerLoop:
    model = build_model(MODEL, 0, SEQUENCE)
    fragments = plan_fragments(parameter_shapes(model), num_fragments, embedding_names(model))
    return InnerLoop(model, TextStream(text, SEQUENCE, 0, "node"), spec, fragments)


def read_all(loop: InnerLoop) -> list[np.ndarray]:
    sizes = [fragment.size for fragment in loop.fragments]
    values = [np.empty(size, np.float32) for size in sizes]
    for p, out in enumerate(values):
        loop.read_fragment(p, out)
    return values


def test_a_step_also_counts_the_tokens_that_are_no_targets(text: Text) -> None:
    result = make_loop(text).step()
    assert result.processed_tokens == result.tokens // SEQUENCE * (SEQUENCE + 1)


def test_steps_learn_and_count(text: Text) -> None:
    loop = make_loop(text)
    results = [loop.step() for _ in range(30)]
    assert results[-1].loss < results[0].loss - 0.2
    assert results[0].tokens == 2 * SEQUENCE
    assert loop.steps == [30] * 3
    assert loop.tokens == [30 * 2 * SEQUENCE] * 3
    assert (loop.num_steps, loop.cursor) == (30, 60)


@pytest.mark.parametrize(("batch_size", "examples"), [(1, 1), (4, 1), (6, 3), (8, 2)])
def test_a_divided_batch_is_whole_until_it_is_steered(text: Text, batch_size, examples) -> None:
    loop = make_loop(text, InnerSpec(batch_size=batch_size, batch_divisor=4))
    whole = loop.step()
    loop.steer(1.0, 1)
    assert (whole.tokens, whole.steps) == (batch_size * SEQUENCE, batch_size // examples)
    assert loop.step().tokens == examples * SEQUENCE


def test_cosine_decays_over_the_same_examples_with_a_divided_batch() -> None:
    whole, divided = (InnerSpec(schedule="cosine", batch_divisor=each) for each in (1, 4))
    assert learning_rate_at(whole, 2000) == learning_rate_at(divided, 8000)


def test_the_overhead_is_that_of_the_quickest_pass_and_leaves_no_trace(text: Text) -> None:
    timed, plain = (make_loop(text, InnerSpec(batch_divisor=4)) for _ in range(2))
    assert timed.measure_overhead_s(iter([0, 9, 10, 12, 20, 23]).__next__) == 2
    assert timed.step() == plain.step()
    assert all(map(np.array_equal, read_all(timed), read_all(plain), strict=True))


def test_two_loops_from_one_seed_are_bit_identical(text: Text) -> None:
    first, second = make_loop(text), make_loop(text)
    for _ in range(5):
        assert first.step() == second.step()
    assert all(map(np.array_equal, read_all(first), read_all(second), strict=True))


def test_an_overwrite_touches_its_fragment_alone(text: Text) -> None:
    loop = make_loop(text)
    loop.step()
    before = read_all(loop)
    values = np.linspace(-1, 1, before[1].size, dtype=np.float32)
    loop.overwrite_fragment(1, values)
    after = read_all(loop)
    assert np.array_equal(after[1], values)
    assert np.array_equal(after[0], before[0])
    assert np.array_equal(after[2], before[2])
    assert (loop.steps, loop.tokens) == ([1, 0, 1], [2 * SEQUENCE, 0, 2 * SEQUENCE])


def test_an_overwrite_keeps_the_adam_moments(text: Text, tmp_path: Path) -> None:
    loop = make_loop(text)
    loop.step()
    loop.save(tmp_path / "before")
    for p, values in enumerate(read_all(loop)):
        loop.overwrite_fragment(p, np.zeros_like(values))
    loop.save(tmp_path / "after")
    assert (tmp_path / "before").read_bytes() == (tmp_path / "after").read_bytes()


def resume(loop: InnerLoop, text: Text, path: Path) -> InnerLoop:
    """A fresh loop with the checkpoint and the weights of `loop`, as after a restart."""
    loop.save(path)
    fresh = make_loop(text)
    fresh.load(path)
    for p, values in enumerate(read_all(loop)):
        fresh.overwrite_fragment(p, values)
    return fresh


def test_a_resumed_resume_equals_an_uninterrupted_run(text: Text, tmp_path: Path) -> None:
    straight, halting = make_loop(text), make_loop(text)
    for _ in range(9):
        straight.step()
    for part in range(3):
        for _ in range(3):
            halting.step()
        halting = resume(halting, text, tmp_path / f"{part}.safetensors")
    assert all(map(np.array_equal, read_all(straight), read_all(halting), strict=True))
    straight.save(tmp_path / "straight")
    halting.save(tmp_path / "halting")
    assert (tmp_path / "straight").read_bytes() == (tmp_path / "halting").read_bytes()
    assert straight.step() == halting.step()


def test_a_checkpoint_before_the_first_step_is_usable(text: Text, tmp_path: Path) -> None:
    assert resume(make_loop(text), text, tmp_path / "new").step() == make_loop(text).step()


@pytest.mark.parametrize("damage", ["truncated", "empty", "absent", "other model"])
def test_a_bad_checkpoint_is_refused_and_changes_nothing(
    text: Text, tmp_path: Path, damage: str
) -> None:
    loop, path = make_loop(text), tmp_path / "inner.safetensors"
    loop.step()
    loop.save(path)
    good = path.read_bytes()
    match damage:
        case "truncated":
            path.write_bytes(good[: len(good) // 2])
        case "empty":
            path.write_bytes(b"")
        case "absent":
            path.unlink()
        case _:
            path.write_bytes(good.replace(b"exp_avg/model.norm", b"exp_avg/model.nerm"))
    expected = make_loop(text)
    fresh = make_loop(text)
    with pytest.raises(StoreError, match="not a usable checkpoint"):
        fresh.load(path)
    assert fresh.step() == expected.step()


def test_a_directory_that_cannot_be_written_is_a_store_error(text: Text, tmp_path: Path) -> None:
    loop = make_loop(text)
    with pytest.raises(StoreError, match="cannot be written") as raised:
        loop.save(tmp_path / "absent" / "inner")
    assert isinstance(raised.value.__cause__, FileNotFoundError)


def test_a_step_with_an_infinite_gradient_is_skipped(text: Text) -> None:
    loop = make_loop(text)
    broken = np.full(loop.fragments[1].size, np.nan, np.float32)
    loop.overwrite_fragment(1, broken)
    before = read_all(loop)
    assert loop.step().tokens == 0
    assert loop.steps == [0, 0, 0]
    assert np.array_equal(before[2], read_all(loop)[2])


def test_wrong_vectors_are_refused(text: Text) -> None:
    loop = make_loop(text)
    size = loop.fragments[0].size
    with pytest.raises(ValueError, match=rf"float32 \[{size}\]"):
        loop.overwrite_fragment(0, np.zeros(size + 1, np.float32))
    with pytest.raises(ValueError, match="got float64"):
        loop.read_fragment(0, np.zeros(size))  # type: ignore[arg-type]


def test_a_plan_of_another_model_is_refused(text: Text) -> None:
    fragments = plan_fragments({"a": (2, 3), "b": (4,)}, 2, [])
    with pytest.raises(UserError, match="another model"):
        InnerLoop(
            build_model(MODEL, 0, SEQUENCE), TextStream(text, SEQUENCE, 0, "x"), SPEC, fragments
        )


@pytest.mark.parametrize(
    ("spec", "peaks"), [(SPEC, (1e-3, 0.01)), (MUON, (1e-3, 0.01)), (MUON, (3e-3, 0.02))]
)
def test_new_peaks_train_as_a_spec_with_those_peaks(
    text: Text, spec: InnerSpec, peaks: tuple[float, float]
) -> None:
    keys = dict(zip(("learning_rate", "muon_learning_rate"), peaks, strict=True))
    amended, expected = make_loop(text, spec), make_loop(text, spec.model_copy(update=keys))
    amended.set_peaks(*peaks)
    for _ in range(2):
        amended.step()
        expected.step()
    assert amended.learning_rate == peaks[0] / 2  # half of the warm-up
    assert all(map(np.array_equal, read_all(amended), read_all(expected), strict=True))


def test_the_learning_rate_warms_up_and_stays() -> None:
    spec = InnerSpec(learning_rate=1.0, warmup_steps=4)
    assert [learning_rate_at(spec, step) for step in (0, 1, 3, 4, 9999)] == [0.25, 0.5, 1, 1, 1]


def test_the_cosine_schedule_ends_at_a_tenth() -> None:
    spec = InnerSpec(learning_rate=1.0, warmup_steps=0, schedule="cosine", decay_steps=100)
    rates = [learning_rate_at(spec, step) for step in (0, 50, 100, 500)]
    assert rates == pytest.approx([1.0, 0.55, 0.1, 0.1])


def test_small_models_stay_in_float32() -> None:
    assert not bf16_is_faster(1_000_000, "cpu", clock=lambda: 0.0)


@pytest.mark.parametrize(
    ("float32_s", "expected", "num_in_bf16"), [(2.0, True, 5), (1.1, False, 5), (0.1, False, 2)]
)
def test_bf16_is_chosen_where_it_clearly_wins_and_not_timed_once_it_has_lost(
    float32_s: float, expected: bool, num_in_bf16: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    products_s = []

    def product(_layer: object, inputs: torch.Tensor) -> torch.Tensor:
        products_s.append(1.0 if torch.is_autocast_enabled("cpu") else float32_s)
        return inputs

    monkeypatch.setattr(torch.nn.Linear, "forward", product)
    assert bf16_is_faster(10_000_000, "cpu", clock=lambda: sum(products_s)) is expected
    assert products_s.count(1.0) == num_in_bf16


def test_bf16_steps_learn(text: Text) -> None:
    plain = make_loop(text)
    stream = TextStream(text, SEQUENCE, 0, "x")
    loop = InnerLoop(plain.model, stream, SPEC, plain.fragments, fit=Fit("bf16", SPEC.batch_size))
    losses = [loop.step().loss for _ in range(20)]
    assert losses[-1] < losses[0]


def test_fragments_cover_the_model(text: Text) -> None:
    loop = make_loop(text)
    fragments: tuple[Fragment, ...] = loop.fragments
    assert sum(fragment.size for fragment in fragments) == sum(
        parameter.numel() for parameter in loop.model.parameters()
    )


def test_a_rebase_keeps_a_share_of_one_fragment_and_sets_its_counters(text: Text) -> None:
    loop = make_loop(text)
    before = read_all(loop)
    loop.rebase_fragment(1, np.ones_like(before[1]), 0.75, 3, 96)
    np.testing.assert_array_equal(read_all(loop)[1], 1 + 0.75 * before[1])
    np.testing.assert_array_equal(read_all(loop)[2], before[2])
    assert (loop.steps, loop.tokens) == ([0, 3, 0], [0, 96, 0])


@pytest.mark.parametrize("spec", [SPEC, MUON])
def test_a_late_joiner_goes_on_with_the_schedule_of_the_run(text: Text, spec: InnerSpec) -> None:
    joiner, founder = make_loop(text, spec), make_loop(text, spec)
    joiner.follow(2)
    founder.num_steps = 2
    assert [joiner.step() for _ in range(3)] == [founder.step() for _ in range(3)]
    assert joiner.num_steps == 3


def test_muon_warms_up_too(text: Text) -> None:
    early, late = make_loop(text, MUON), make_loop(text, MUON)
    start = read_all(early)[1]
    late.follow(100)
    early.step()
    late.step()
    np.testing.assert_allclose(4 * (read_all(early)[1] - start), read_all(late)[1] - start, 0, 1e-6)


def test_muon_takes_the_hidden_matrices_and_resumes_exactly(text: Text, tmp_path: Path) -> None:
    loop, resumed, path = make_loop(text, MUON), make_loop(text, MUON), tmp_path / "inner"
    loop.step()
    loop.save(path)
    assert {key for key in load_file(path) if key.startswith("momentum")} == {
        f"momentum_buffer/{name}" for name in parameter_shapes(loop.model) if "_proj" in name
    }
    resumed.load(path)
    for p, values in enumerate(read_all(loop)):
        resumed.overwrite_fragment(p, values)
    assert [loop.step() for _ in range(3)] == [resumed.step() for _ in range(3)]
    with pytest.raises(StoreError, match="not a usable checkpoint"):
        make_loop(text).load(path)


def test_muon_trains_an_adapter_which_leaves_nothing_to_adam(text: Text) -> None:
    model = make_loop(text).model
    add_adapter(model, AdapterSpec(rank=2), 0)
    fragments = plan_fragments(parameter_shapes(model), 1, ())
    loop = InnerLoop(model, TextStream(text, SEQUENCE, 0, "node"), MUON, fragments)
    first = loop.step()
    loop.cursor = 0
    assert loop.step().loss < first.loss


def test_running_out_of_memory_does_not_change_the_steps_of_muon(text: Text) -> None:
    def allocate(_module: object, _inputs: object, gradients: tuple[torch.Tensor]) -> None:
        if gradients[0].shape[:2].numel() > SEQUENCE:
            raise MemoryError

    roomy, tight = make_loop(text, MUON), make_loop(text, MUON)
    tight.model.model.layers[0].mlp.register_full_backward_hook(allocate)
    for _ in range(3):
        assert tight.step().loss == pytest.approx(roomy.step().loss, abs=1e-3)
    assert tight.fit.micro_batch_size == 1


def test_running_out_of_memory_in_clipping_does_not_change_the_step(
    text: Text, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_halfway(parameters: Iterable[torch.Tensor], _norm: float) -> None:
        monkeypatch.undo()
        next(iter(parameters)).grad.mul_(-100)
        raise torch.OutOfMemoryError

    roomy, tight = make_loop(text), make_loop(text)
    expected = roomy.step()
    monkeypatch.setattr(torch.nn.utils, "clip_grad_norm_", fail_halfway)
    assert tight.step().tokens == expected.tokens
    assert tight.fit == roomy.fit.smaller()
    torch.testing.assert_close(tight._optimizer.state(), roomy._optimizer.state())
