"""The run files and adapters of earlier releases are brought into today's form."""

import json
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model

from benchmarks.harness.families import FAMILIES
from p2pdiloco.data.chat.prompt_defaults import Thinking, defaults_in
from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.row_formats import RowFormat
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.data.tokenizing.tokenizer import byte_tokenizer, save_tokenizer
from p2pdiloco.errors import UserError
from p2pdiloco.export.conventions import (
    CONVENTIONS_FILE,
    OWN_CONVENTIONS_FILE,
    ChatConventions,
    tokenizer_as_trained,
)
from p2pdiloco.export.origin import Origin
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.experts import stack_names
from p2pdiloco.models.presets import parameter_shapes
from p2pdiloco.models.run_model import RunModel
from p2pdiloco.spec import AdapterSpec, GenesisSpec, Manifest, RunSpec
from p2pdiloco.spec.files import HELD_OUT_SHARD, RunFiles, sha256_of, shard_name
from p2pdiloco_daemon.upgrade.run_files import upgrade_run_files

FIXTURES = Path(__file__).parents[2] / "fixtures"
BLOCK_BYTES = 4096

Values = dict[str, Any]


def signed_values(name: str) -> Values:
    return json.loads(msgpack.unpackb((FIXTURES / name).read_bytes())["spec"])


def upgraded(
    values: Values, folder: Path, *, for_training: bool, old: Path | None = None
) -> tuple[GenesisSpec, RunFiles]:
    """Returns today's genesis and the new files, which must match their digests."""
    new = RunFiles(folder / "new")
    new.root.mkdir()
    result = upgrade_run_files(values, old or folder / "old", new.root, for_training=for_training)
    genesis = GenesisSpec.model_validate_json(json.dumps(result["genesis"]))
    for file in genesis.manifest.files:
        path = new.root / file.name
        assert not path.exists() or sha256_of(path) == file.sha256
    return genesis, new


def names_in(manifest: Manifest) -> set[str]:
    return {file.name for file in manifest.files}


def text_in(shard: Path) -> bytes:
    return b"".join(bytes(row.tokens.tolist()) for row in Shard(shard))


def on_own_text(path: Path) -> Values:
    values = signed_values("0.1.0/quorum.spec")
    values["data"] |= {"source": "files", "paths": [str(path)]}
    return values


def test_a_run_without_a_manifest_gets_files_and_keeps_what_it_held_out(tmp_path: Path) -> None:
    random = np.random.default_rng(0)
    blocks = [random.integers(ord("a"), ord("z"), BLOCK_BYTES, np.uint8) for _ in range(60)]
    blocks[49] -= ord("a") - ord("A")
    (tmp_path / "text.txt").write_bytes(np.concatenate(blocks).tobytes())
    genesis, new = upgraded(on_own_text(tmp_path / "text.txt"), tmp_path, for_training=True)
    assert {"tokenizer/tokenizer.json", "data/train-0000.shard"} < names_in(genesis.manifest)
    assert text_in(new.data / HELD_OUT_SHARD).isupper()
    assert text_in(new.data / shard_name(0)).islower()
    assert genesis.epoch_tokens == pytest.approx(59 * BLOCK_BYTES, abs=2)
    assert genesis.manifest.footprint.passes


def test_a_text_that_is_gone_stops_the_training_but_not_an_export(tmp_path: Path) -> None:
    values = on_own_text(tmp_path / "gone.txt")
    genesis, _ = upgraded(values, tmp_path, for_training=False)
    assert "tokenizer/tokenizer.json" in names_in(genesis.manifest)
    with pytest.raises(UserError, match=r"gone\.txt cannot be read \(No such file"):
        upgrade_run_files(values, tmp_path / "old", tmp_path / "other", for_training=True)


def test_an_export_of_the_built_in_text_gets_only_the_held_out_shard(tmp_path: Path) -> None:
    genesis, new = upgraded(signed_values("0.1.0/quorum.spec"), tmp_path, for_training=False)
    assert [path.name for path in new.data.iterdir()] == [HELD_OUT_SHARD]
    assert b"LORD" in text_in(new.data / HELD_OUT_SHARD)
    assert genesis.manifest.footprint is None


def test_rl_on_a_new_model_gets_a_tokenizer_and_a_footprint(tmp_path: Path) -> None:
    values = signed_values("0.1.0/quorum.spec") | {"rl": {"environment": "sums"}}
    genesis, new = upgraded(values, tmp_path, for_training=True)
    assert genesis.manifest.task == "rl" and genesis.manifest.footprint
    assert [path.name for path in new.root.iterdir()] == ["tokenizer"]


@pytest.mark.parametrize("release", ["0.4.0", "0.8.0"])
def test_whole_files_stay_and_the_epoch_and_the_passes_are_measured(
    release: str, tmp_path: Path
) -> None:
    values = signed_values(f"{release}/boot/run.spec")
    epoch_tokens = values["genesis"].pop("epoch_tokens")
    old = FIXTURES / release / "boot" / "run-files"
    genesis, new = upgraded(values, tmp_path, for_training=True, old=old)
    assert not list(new.root.iterdir())
    assert (
        genesis.manifest.model_dump(mode="json")["files"] == values["genesis"]["manifest"]["files"]
    )
    assert genesis.epoch_tokens == epoch_tokens
    assert genesis.manifest.footprint.passes


def test_an_export_has_the_config_of_a_base_without_an_archive(tmp_path: Path) -> None:
    old = RunFiles(tmp_path / "old")
    FAMILIES["qwen3_moe"].model().save_pretrained(old.base)
    genesis, new = upgraded(signed_values("0.2.0/lora.spec"), tmp_path, for_training=False)
    new.base.symlink_to(old.base)
    Origin(RunSpec.model_construct(genesis=genesis), new).write_files(tmp_path / "export")
    exported = json.loads((tmp_path / "export" / "config.json").read_bytes())
    assert exported == json.loads((old.base / "config.json").read_bytes())


def test_rl_on_a_checkpoint_gets_the_end_tokens_of_its_tokenizer(tmp_path: Path) -> None:
    tokenizer = byte_tokenizer()
    tokenizer.add_special_tokens({"eos_token": "<end>"})
    save_tokenizer(tokenizer, tmp_path / "old" / "tokenizer")
    values = signed_values("0.2.0/lora.spec") | {"rl": {"environment": "sums"}}
    values["genesis"]["manifest"]["needs_fallback_engine"] = True
    genesis, _ = upgraded(values, tmp_path, for_training=True)
    assert genesis.manifest.end_tokens == (256,)


@pytest.mark.loopback
def test_an_rl_script_is_described_by_what_it_passes_to_trl(tmp_path: Path) -> None:
    old = RunFiles(tmp_path / "old")
    old.task.mkdir(parents=True)
    old.code.write_text(
        "def one(completions): return [1]\n"
        "def ten(completions): return [10]\n"
        "if __name__ == '__main__':\n"
        "    GRPOTrainer('model', reward_funcs=[ten])\n"
    )
    contents = {"rewards": ["one", "ten"], "has_environment": False, "tools": []}
    (old.task / "contents.json").write_text(json.dumps(contents | {"num_training_rows": 7}))
    values = signed_values("0.3.0/lora.spec") | {"rl": {"code": "a.py", "prompts": "a.jsonl"}}
    values["genesis"]["manifest"]["end_tokens"] = [2]
    _, new = upgraded(values, tmp_path, for_training=True)
    described = json.loads((new.task / "contents.json").read_bytes())
    assert (described["rewards"], described["num_training_rows"]) == (["ten"], 7)


@pytest.mark.parametrize(
    ("name", "reasons", "source", "expected"),
    [
        ("qwen3", False, "files", Thinking({"enable_thinking": False})),
        ("qwen3", True, "own", Thinking()),
        ("qwen3_5_nothink", True, "own", Thinking({"enable_thinking": True})),
        ("deepseek_r1_distill", False, "files", Thinking(opening="<\uff5cAssistant\uff5c>")),
    ],
)
def test_shards_without_a_record_show_their_thinking(
    name: str, reasons: bool, source: str, expected: Thinking, tmp_path: Path
) -> None:
    old = RunFiles(tmp_path / "old")
    tokenizer = byte_tokenizer()
    templates = Path(find_spec("trl").origin).parent / "chat_templates"
    tokenizer.chat_template = (templates / f"{name}.jinja").read_text()
    save_tokenizer(tokenizer, old.tokenizer)
    answer = {"role": "assistant", "content": "A"} | (
        {"reasoning_content": "Hm"} if reasons else {}
    )
    chat = [{"role": "user", "content": "Q?"}, answer]
    tokens = np.array(list(tokenizer.apply_chat_template(chat, tokenize=False).encode()))
    form = RowFormat(1, has_mask=True)
    old.data.mkdir()
    row = form.encode(Example(tokens, np.ones(len(tokens), np.bool_)))
    Shard.write(old.data / shard_name(0), form.header, [row])
    values = signed_values("0.3.0/lora.spec")
    values["data"]["source"] = source

    genesis, new = upgraded(values, tmp_path, for_training=False)
    record = new.root / (OWN_CONVENTIONS_FILE if source == "own" else CONVENTIONS_FILE)
    conventions = ChatConventions.model_validate_json(record.read_bytes())
    asking = tokenizer_as_trained(RunSpec(name="a"), tokenizer, conventions)
    assert defaults_in(asking).thinking == expected
    assert (CONVENTIONS_FILE in names_in(genesis.manifest)) == (source != "own")


def merged_weights(built: RunModel) -> dict[str, torch.Tensor]:
    model, blocks_of = built.merged()
    return {name: torch.cat(list(blocks_of(each))) for name, each in model.named_parameters()}


def test_an_adapter_with_the_ranks_that_peft_chose_merges_to_the_same_weights(
    tmp_path: Path,
) -> None:
    """Before the rules "0.5", peft doubled the rank of fused experts, and adapted routers."""
    old, model, loaded = (FAMILIES["qwen3_moe"].model() for _ in range(3))
    for each in (model, loaded):
        each.load_state_dict(old.state_dict())
    config = LoraConfig(
        task_type="CAUSAL_LM",
        r=3,
        lora_alpha=5,
        target_modules="all-linear",
        target_parameters=sorted(stack_names(old)),
        init_lora_weights=False,
    )
    old_adapter = get_peft_model(old, config)
    assert {each.r["default"] for each in old.modules() if hasattr(each, "r")} == {3, 6}

    adapter = add_adapter(model, AdapterSpec(rank=3, alpha=5), 0, trained=parameter_shapes(old))
    assert parameter_shapes(model) == parameter_shapes(old)
    model.load_state_dict(old.state_dict())
    adapter.save_pretrained(tmp_path)
    expected = dict(old_adapter.merge_and_unload().named_parameters())
    torch.testing.assert_close(merged_weights(RunModel(model, adapter)), expected)
    by_peft = PeftModel.from_pretrained(loaded, tmp_path).merge_and_unload()
    torch.testing.assert_close(dict(by_peft.named_parameters()), expected)
