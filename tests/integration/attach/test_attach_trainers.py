"""The examples run, and Trainers attach: to runs of their own, and to those that nodes build."""

import json
from pathlib import Path

import psutil
import pytest
import torch
from attached import ON_LOOPBACK, attach, run_example, running, tokens_merged
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from tiny_checkpoint import tiny_model, write_chats, write_checkpoint
from transformers import TrainerCallback

import p2pdiloco
from benchmarks.harness.daemons import wait_until
from p2pdiloco_daemon.cli.main import main

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

LORA_RUN = """
name = "lora"
model.checkpoint = "base"
adapter = {}
data = { paths = ["chats.jsonl"], sequence_length = 64 }
"""


def test_the_plain_example_starts_a_run_and_leaves_no_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    before = set(psutil.Process().children(recursive=True))
    with run_example("plain_loop.py", "--steps", "300")["swarm"] as swarm:
        started = set(psutil.Process().children(recursive=True)) - before
        assert swarm.is_attached and swarm.invite in capsys.readouterr().err
    assert started and not psutil.wait_procs(started, timeout=60)[1]
    assert main(["export", "model"]) == 0
    assert "model.load_state_dict" in capsys.readouterr().out


@pytest.mark.exhaustive
def test_trainers_attach_to_a_run_with_an_adapter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from trl import SFTConfig, SFTTrainer

    monkeypatch.chdir(tmp_path)
    base, chats = write_checkpoint(tmp_path / "base"), write_chats(tmp_path / "chats.jsonl")
    with running(tmp_path, LORA_RUN) as run:
        node = run.node("node")
        lora = LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear", lora_alpha=16)
        other = tiny_model()
        other.model.norm.weight.data += 1
        other = get_peft_model(other, lora)
        with pytest.raises(p2pdiloco.UserError, match=r"model\.norm\.weight: it is frozen, and"):
            attach(other, torch.optim.SGD(other.parameters()), directory=node.directory)

        arguments = str(chats), run.bootstrap_peer.invite, "--model", str(base), "--steps", "20"
        run_example("trainer.py", *arguments, directory=node.directory)
        assert wait_until("its steps", lambda: node.get()["tokens"]["processed"]) % (2 * 64) == 0
        before = tokens_merged(node)

        class FinishAfterMerges(TrainerCallback):
            def on_log(self, *_: object, **__: object) -> None:
                if not run.is_finishing and tokens_merged(node) > before:
                    run.finish()

        callback = p2pdiloco.SwarmCallback(directory=node.directory, **ON_LOOPBACK)
        rows = [json.loads(line) for line in chats.read_text().splitlines()]
        trainer = SFTTrainer(
            str(base),
            SFTConfig("sft", max_steps=10**6, logging_steps=5, use_cpu=True, bf16=False),
            train_dataset=Dataset.from_list([{"text": json.dumps(row)[:80]} for row in rows]),
            peft_config=lora,
            callbacks=[callback, FinishAfterMerges()],
        )
        trainer.train()
        assert callback.swarm.finished
