"""What a new RL run gets for its model, and how every member follows its precision."""

import sys
from pathlib import Path

import pytest
from command_lines import options_of
from family_templates import FAMILY_TEMPLATES
from transformers import AutoConfig

from benchmarks.harness.devices.real_sizes import SHAPE
from p2pdiloco.errors import UserError
from p2pdiloco.models.hardware.devices import AMPERE, CPU, VOLTA
from p2pdiloco.models.memory.capacity import Shortage
from p2pdiloco.models.memory.fit import Device, Preferences, stored_precision
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.recipes import fine_tuning, for_rl, learning_rate_warning, with_defaults
from p2pdiloco.recipes.drafts import with_rl_rate
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec
from p2pdiloco.spec.toml import parse_spec, read_spec_file
from p2pdiloco.tasks.rl.rules import limits_of
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.option_checks import require_suitable
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.owner.drafting.run_draft import draft_run
from p2pdiloco_daemon.owner.preflight.machines import Admission, is_better, machines_in_4bit
from p2pdiloco_daemon.training import compute_options
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.memory.resources import ways_to_fit
from p2pdiloco_daemon.training.rollout_backends import why_not_vllm
from tests.daemon.owner.preflight.test_machines import llama

SMALL = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "vocab_size": 512}
PRETRAINED = fine_tuning("run", "base", DataSpec(), AdapterSpec())


def options_for(folder: Path, family: str = "llama3.1", **config: object) -> list[str]:
    """Writes a model without weights, and returns the options of an RL run on it."""
    sizes = {"max_position_embeddings": 32_768, **SMALL, **config}
    AutoConfig.for_model("llama", **sizes).save_pretrained(folder / "base")
    FAMILY_TEMPLATES[family].tokenizer().save_pretrained(folder / "base")
    return [f"--model={folder / 'base'}", "--adapter=lora", f"--code={__file__}"]


def new(folder: Path, *options: str) -> RunSpec:
    assert main(["new", str(folder / "run.toml"), *options]) == 0
    return with_defaults(read_spec_file(folder / "run.toml"))


def run_on_8_b(**rl_keys: object) -> RunSpec:
    return llama(with_defaults(for_rl(PRETRAINED, **rl_keys)))


def node(**preferences: object) -> NodeOptions:
    wanted = Preferences.model_validate(preferences)
    return NodeOptions(
        flags=JoinOptions(), compute=ComputeOptions(device="cuda", preferences=wanted)
    )


@pytest.mark.parametrize(("width", "rate"), [(None, 5e-4), (576, 5e-4), (4096, 7e-5)])
def test_the_rate_and_the_advice_on_it_follow_the_width(width: int | None, rate: float) -> None:
    run = with_defaults(with_rl_rate(for_rl(PRETRAINED), width))
    assert run.inner.learning_rate == rate and learning_rate_warning(run, width) is None
    assert bool(learning_rate_warning(run, 4096)) == (width != 4096)


@pytest.mark.parametrize(("key", "limit"), [("", 900), ("answer_tokens_max = 20", 20)])
def test_an_answer_gets_the_whole_length_unless_its_file_says_otherwise(
    key: str, limit: int
) -> None:
    top = 'name = "a"\nmodel.checkpoint = "base"'
    run = with_defaults(parse_spec(f"{top}\ndata.sequence_length = 900\n[rl]\n{key}", "run.toml"))
    assert limits_of(run).answer_tokens_max == limit


@pytest.mark.parametrize(
    ("family", "more", "length"),
    [
        ("qwen3", [], 4096),
        ("qwen3.5", [], 4096),
        ("qwen3", ["--max-length=200"], 200),
        ("llama3.1", [], 1024),
    ],
)
def test_a_model_that_thinks_gets_room_to_answer(
    tmp_path: Path, family: str, more: list[str], length: int
) -> None:
    run = new(tmp_path, *options_for(tmp_path, family), *more)
    assert run.data.sequence_length == limits_of(run).answer_tokens_max == length
    assert not run.loads_in_4bit


@pytest.mark.slow
def test_a_large_model_is_held_in_4_bits_unless_the_owner_objects(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options = options_for(tmp_path, **SHAPE, num_hidden_layers=32)
    run = new(tmp_path / "a", *options)
    assert run.loads_in_4bit and run.inner.learning_rate == 7e-5
    said = capsys.readouterr().out
    assert "in 4 bits, so that GPUs of" in said and "--set rl.load_in_4bit=false" in said
    assert not new(tmp_path / "b", *options, "--set=rl.load_in_4bit=false").loads_in_4bit


@pytest.mark.parametrize(
    ("more", "loads_in_4bit"),
    [([], True), (["--precision=bf16"], False), (["--rollout-backend=vllm"], False)],
)
def test_a_4_bit_checkpoint_stays_so_unless_the_owners_node_would_unpack_it(
    tmp_path: Path, more: list[str], loads_in_4bit: bool
) -> None:
    stored = {"quant_method": "bitsandbytes", "load_in_4bit": True}
    words = ["train", *options_for(tmp_path, quantization_config=stored), *more]
    options = options_of(words).draft
    assert draft_run(options, tmp_path / "run.toml")[0].loads_in_4bit == loads_in_4bit


@pytest.mark.parametrize(
    ("plain", "quantized", "is_chosen"),
    [
        ((8, 30, 50, 90), (40, 60, 80, 96), False),
        ((3, 20, 40, 80), (15, 35, 55, 96), True),
        ((6, 14, 22, 40), (7, 15, 23, 41), False),
        ((0, 7, 27, 65), (15, 35, 54, 93), True),
        ((0, 0, 0, 21), (0, 15, 35, 73), True),
        ((0, 0, 0, 0), (0, 0, 0, 0), False),
    ],
)
def test_the_smallest_card_decides(
    plain: tuple[int, ...], quantized: tuple[int, ...], is_chosen: bool
) -> None:
    def cards(rows: tuple[int, ...]) -> list[Admission]:
        sizes = {"machine": "", "card_bytes": 0, "host_bytes": 0, "download_bytes": 0}
        return [Admission(precision="bf16" if n else None, num_rows=n, **sizes) for n in rows]

    assert is_better(cards(quantized), cards(plain)) == is_chosen


def test_every_device_follows_the_key_however_large_it_is() -> None:
    run = run_on_8_b(load_in_4bit=True, answer_tokens_max=8)
    for traits in (CPU, AMPERE, VOLTA):
        device = Device(sys.maxsize, traits.precision, traits=traits)
        assert plan_fit(run, device, Preferences(may_quantize=False)).precision == "4bit"
    assert stored_precision(run) == "4bit" and "4-bit" in str(why_not_vllm(run))


def test_a_node_that_cannot_follow_the_key_is_told_the_remedy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run = run_on_8_b(load_in_4bit=True)
    require_suitable(node(), run)
    require_suitable(node(precision="4bit"), run)
    with pytest.raises(UserError, match="take --precision auto"):
        require_suitable(node(precision="bf16"), run)
    monkeypatch.setattr(compute_options, "find_spec", lambda _: None)
    with pytest.raises(UserError, match=r"needs bitsandbytes: .*install"):
        require_suitable(node(), run)


@pytest.mark.parametrize("has_key", [False, True])
def test_the_key_is_advised_where_a_large_run_lacks_it(has_key: bool) -> None:
    run = run_on_8_b(load_in_4bit=has_key)
    ways = ways_to_fit(run, node().compute, AMPERE, Shortage("gpu", 2, 1, ""))
    assert any("rl.load_in_4bit" in way for way in ways) != has_key
    assert bool(machines_in_4bit(run)) != has_key


def test_the_key_needs_an_adapter() -> None:
    with pytest.raises(UserError, match="under an adapter"):
        parse_spec('name = "a"\nmodel.checkpoint = "base"\n[rl]\nload_in_4bit = true', "run.toml")
