"""`--model` takes what an earlier training has left, and the run starts where that ended."""

import json
import shutil
import warnings
from collections.abc import Iterator
from copy import deepcopy
from pathlib import Path

import pytest
import torch
from costly_cases import exhaustive, exhaustive_but
from huggingface_hub import constants
from local_hub import COMMIT, LocalHub, local_hub
from measured_passes import remembered_passes
from peft import (
    IA3Config,
    LoraConfig,
    PeftConfig,
    PromptTuningConfig,
    get_peft_model,
)
from tiny_checkpoint import tiny_model, write_chats, write_checkpoint
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.utils.hub import hf_api

from p2pdiloco.errors import UserError
from p2pdiloco.models.probes import probe_logits
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.preflight.draft_check import try_draft
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors

SPEC, FIRST = Path("project/run.toml"), Path("first")
ATTENTION = ["q_proj", "v_proj"]
PLAIN = {
    "all-linear": LoraConfig(r=4, lora_alpha=32, target_modules="all-linear"),
    "rslora": LoraConfig(r=4, target_modules=ATTENTION, use_rslora=True),
    "alpha-pattern": LoraConfig(r=2, target_modules=ATTENTION, alpha_pattern={"q_proj": 64}),
    "one-layer": LoraConfig(r=2, target_modules=r".*\.1\.mlp\..*_proj"),
}
OTHERS = {
    "dora": LoraConfig(r=2, target_modules=ATTENTION, use_dora=True),
    "pissa": LoraConfig(r=2, target_modules=ATTENTION, init_lora_weights="pissa"),
    "ranks": LoraConfig(r=2, target_modules=ATTENTION, rank_pattern={"q_proj": 4}),
    "whole-head": LoraConfig(r=2, target_modules=ATTENTION, modules_to_save=["lm_head"]),
    "tied-ends": LoraConfig(r=2, modules_to_save=["embed_tokens"], ensure_weight_tying=True),
    "lora-head": LoraConfig(r=2, target_modules=[*ATTENTION, "lm_head"]),
    "ia3": IA3Config(target_modules=ATTENTION, feedforward_modules=[]),
}


@pytest.fixture(autouse=True)
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_chats(Path("chats.jsonl"))
    write_checkpoint(Path("base"), tiny_model(tie_word_embeddings=True))


def trained(config: PeftConfig, folder: str = "earlier") -> torch.Tensor:
    """Saves an adapter as another tool does, and returns its logits."""
    torch.manual_seed(1)
    with warnings.catch_warnings(action="ignore"):  # of tied layers
        model = get_peft_model(AutoModelForCausalLM.from_pretrained("base"), deepcopy(config))
        for tensor in (each for each in model.parameters() if each.requires_grad):
            tensor.data += 0.1 * torch.randn_like(tensor)
        model.save_pretrained(folder)
    return probe_logits(model.get_base_model())


def new(model: str, *options: str) -> int:
    return main(["new", str(SPEC), "--model", model, "--data", "chats.jsonl", *options])


@remembered_passes()
def signed() -> Task:
    draft = read_spec_file(SPEC)
    checked = try_draft(CheckRequest(draft=draft, directory=FIRST, base=SPEC.parent))
    return open_task(draft.with_genesis(checked.genesis), RunFiles.in_directory(FIRST))


def first_logits(task: Task) -> torch.Tensor:
    """Those of a member, who has only the run's files."""
    set_weights(model := task.model(), task.spec, genesis_anchors(FIRST, task.spec))
    return probe_logits(model)


@pytest.mark.slow
@pytest.mark.parametrize("kind", exhaustive_but(PLAIN, "all-linear"))
def test_plain_lora_goes_on_training_on_the_same_base(kind: str) -> None:
    logits = trained(PLAIN[kind])
    assert new("earlier") == 0
    task = signed()
    shutil.rmtree("earlier")
    assert (task.spec.model.checkpoint, task.spec.adapter.rank) == ("../base", PLAIN[kind].r)
    torch.testing.assert_close(first_logits(task), logits)


@pytest.mark.slow
def test_our_own_adapter_comes_back_with_its_template() -> None:
    logits = trained(PLAIN["rslora"])
    AutoTokenizer.from_pretrained("base").save_pretrained("earlier")
    template = Path("earlier/chat_template.jinja")
    template.write_text("Hello" + template.read_text())
    new("earlier")
    task = signed()
    task.export(genesis_anchors(FIRST, task.spec), Path("ours"), adapter_only=True)
    for folder in ("earlier", SPEC.parent, FIRST):
        shutil.rmtree(folder)
    assert new("ours") == 0
    task = signed()
    torch.testing.assert_close(first_logits(task), logits)
    assert (task.files.tokenizer / template.name).read_text().startswith("Hello")


@pytest.mark.exhaustive
def test_our_own_adapter_on_experts_comes_back() -> None:
    sizes = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
    write_checkpoint(Path("base"), tiny_model("qwen3_moe", **sizes))
    new("base", "--adapter", "lora")
    task = signed()
    anchors = [each + 0.02 for each in genesis_anchors(FIRST, task.spec)]
    set_weights(model := task.model(), task.spec, anchors)
    task.export(anchors, Path("ours"), adapter_only=True)
    for folder in ("base", SPEC.parent, FIRST):  # as on another machine
        shutil.rmtree(folder)
    assert new("ours") == 0
    torch.testing.assert_close(first_logits(signed()), probe_logits(model), atol=1e-4, rtol=1e-4)


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalHub]:
    """A hub that has the base as some/base, with an empty cache."""
    with local_hub() as hub:
        hub.publish("some/base", Path("base"))
        monkeypatch.setattr(hf_api(), "endpoint", hub.url)  # transformers keeps its own client.
        template = hub.url + "/{repo_id}/resolve/{revision}/{filename}"
        settings = {"ENDPOINT": hub.url, "HUGGINGFACE_CO_URL_TEMPLATE": template}
        settings |= {"HF_HUB_CACHE": str(tmp_path / "cache"), "HF_HUB_OFFLINE": False}
        for name, value in (settings | {"HF_HUB_DISABLE_TELEMETRY": True}).items():
            monkeypatch.setattr(constants, name, value)
        monkeypatch.setattr("huggingface_hub.hf_api.api.endpoint", hub.url)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        yield hub


def name_base_on_hub(revision: str | None = None) -> None:
    config = Path("earlier/adapter_config.json")
    base = {"base_model_name_or_path": "some/base", "revision": revision}
    config.write_text(json.dumps(json.loads(config.read_text()) | base))


def test_an_adapter_and_its_base_come_from_the_hub(hub: LocalHub) -> None:
    logits = trained(PLAIN["rslora"])
    name_base_on_hub()
    hub.publish("some/lora", Path("earlier"))
    assert new("https://huggingface.co/some/lora") == 0
    task = signed()
    assert task.spec.manifest.hub.repository == "some/base"
    torch.testing.assert_close(first_logits(task), logits)


@pytest.mark.usefixtures("hub")
def test_an_adapter_goes_on_only_on_the_weights_that_it_was_trained_on(
    capsys: pytest.CaptureFixture[str],
) -> None:
    logits = trained(PLAIN["rslora"])
    revision = "a" * 40
    name_base_on_hub(revision)
    assert new("earlier") == 0
    with pytest.raises(UserError, match=f"download some/base --revision={revision}"):
        signed()
    merging = ["new", "merged.toml", "--model", "earlier", "--data", "chats.jsonl"]
    assert main([*merging, "--adapter", "none"]) == 2
    assert f"--revision={revision}" in capsys.readouterr().err

    # The cache links both revisions to one file if their weights are the same.
    snapshots = Path("cache/models--some--base/snapshots")
    shutil.copytree(snapshots / COMMIT, snapshots / revision, symlinks=True)
    torch.testing.assert_close(first_logits(signed()), logits)


@pytest.mark.slow
@pytest.mark.parametrize("kind", exhaustive_but(OTHERS, "tied-ends"))
def test_any_other_adapter_is_merged_into_a_copy_of_its_base(kind: str) -> None:
    logits = trained(OTHERS[kind])
    Path("base/LICENSE").write_text("free")
    assert new("earlier") == 0
    task = signed()
    assert task.spec.adapter.start is None
    assert (SPEC.parent / task.spec.model.checkpoint / "LICENSE").exists()
    torch.testing.assert_close(first_logits(task), logits, atol=1e-4, rtol=1e-4)


def test_a_merge_is_not_taken_for_that_of_other_settings() -> None:
    trained(OTHERS["dora"])
    new("earlier")
    config = Path("earlier/adapter_config.json")
    config.write_text(json.dumps(json.loads(config.read_text()) | {"lora_alpha": 99}))
    for path in (SPEC, SPEC.with_suffix(".key")):
        path.unlink()
    new("earlier")
    assert len(list(SPEC.parent.glob("merged-*"))) == 2


def test_sample_takes_the_tokenizer_of_the_base_if_an_adapter_has_none() -> None:
    trained(PLAIN["rslora"])
    assert main(["sample", "earlier", "--prompt", "Hi", "--tokens", "2"]) == 0


@pytest.mark.slow
def test_a_whole_model_starts_from_the_merged_adapter() -> None:
    logits = trained(PLAIN["all-linear"])
    assert new("earlier", "--adapter", "none") == 0
    task = signed()
    assert task.spec.adapter is None
    torch.testing.assert_close(first_logits(task), logits, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize(("best", "meant"), [(None, 1000), ("/elsewhere/checkpoint-500", 500)])
def test_a_trainer_s_folder_means_its_best_or_last_checkpoint(best: str | None, meant: int) -> None:
    for step in (90, 500, 1000):
        trained(PLAIN["rslora"], f"outputs/checkpoint-{step}")
    shutil.copy("outputs/checkpoint-90/adapter_config.json", "outputs")
    Path("outputs/checkpoint-1500").mkdir()  # the trainer died here
    state = json.dumps({"best_model_checkpoint": best})
    Path("outputs/checkpoint-1000/trainer_state.json").write_text(state)
    assert new("outputs") == 0
    assert read_spec_file(SPEC).adapter.start == f"../outputs/checkpoint-{meant}"


def test_a_folder_of_the_hub_s_cache_means_its_current_snapshot() -> None:
    for revision in ("0a", "1b"):
        shutil.copytree("base", f"models--a--b/snapshots/{revision}")
    Path("models--a--b/refs").mkdir()
    Path("models--a--b/refs/main").write_text("0a")
    assert new("models--a--b") == 0
    assert read_spec_file(SPEC).model.checkpoint == "../models--a--b/snapshots/0a"


@pytest.mark.parametrize(
    ("file", "content", "cause"),
    [
        ("adapter_config.json", "{", "adapter_config.json cannot be read"),
        ("adapter_config.json", '{"base_model_name_or_path": "/gone/b"}', "base '/gone/b'"),
        ("adapter_model.safetensors", "version https://", "damaged or incomplete"),
        ("adapter_model.safetensors", None, "pickled"),
    ],
)
def test_an_unusable_adapter_is_refused_with_its_cause(
    file: str, content: str | None, cause: str, capsys: pytest.CaptureFixture[str]
) -> None:
    trained(PLAIN["rslora"])
    path = Path("earlier", file)
    path.write_text(content) if content else path.unlink()
    assert new("earlier") != 0
    assert cause in capsys.readouterr().err
    assert not SPEC.exists()


def test_a_tuned_prompt_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    trained(PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2))
    assert new("earlier") != 0
    assert "cannot be merged" in capsys.readouterr().err
    assert not list(SPEC.parent.iterdir())


@pytest.mark.parametrize("change", [("rank = 4", "rank = 8"), exhaustive(('"q_proj", ', ""))])
def test_no_part_of_the_adapter_is_lost_to_an_edited_spec(change: tuple[str, str]) -> None:
    trained(PLAIN["rslora"])
    new("earlier")
    SPEC.write_text(SPEC.read_text().replace(*change))
    with pytest.raises(UserError, match=r"adapter\.rank and adapter\.targets"):
        signed()


@pytest.mark.parametrize("sizes", [{"num_hidden_layers": 1}, exhaustive({"hidden_size": 32})])
def test_an_adapter_of_another_base_is_refused(sizes: dict[str, int]) -> None:
    trained(PLAIN["rslora"])
    write_checkpoint(Path("base"), tiny_model(**sizes))
    new("earlier")
    with pytest.raises(UserError, match="does not fit its base"):
        signed()
