"""`trl.GRPOTrainer` with the model, adapter, optimizer, prompts and reward file of a run."""

import json
import runpy
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, TrainerCallback, set_seed
from trl import GRPOConfig, GRPOTrainer

from p2pdiloco.spec import RunSpec
from p2pdiloco.tasks.rl.rules import loss_rules_of, rl_of


@dataclass
class Progress(TrainerCallback):  # type: ignore[misc]
    """The CPU time after each optimizer step, and the mean reward of each generation."""

    cpu_s: list[float] = field(default_factory=list)
    rewards: list[float] = field(default_factory=list)

    def on_step_end(self, *_arguments: Any, **_keywords: Any) -> None:
        self.cpu_s.append(time.process_time())

    def on_log(self, *_arguments: Any, logs: dict[str, float], **_keywords: Any) -> None:
        self.rewards += [logs["reward"]] if "reward" in logs else []


def train(spec: RunSpec, folder: Path, reward: str, num_generations: int) -> tuple[Any, Progress]:
    """A generation has a step's trajectories and H optimizer steps. Returns the merged model."""
    rl, inner, progress = rl_of(spec), spec.inner, Progress()
    assert spec.adapter and rl.code and rl.prompts
    set_seed(spec.seed)
    settings = GRPOConfig(
        output_dir=str(folder / "grpo"),
        max_steps=num_generations * spec.sync.inner_steps,
        per_device_train_batch_size=rl.num_groups * rl.group_size // spec.sync.inner_steps,
        steps_per_generation=spec.sync.inner_steps,
        num_generations=rl.group_size,
        max_completion_length=rl.answer_tokens_max,
        temperature=rl.temperature,
        loss_type=rl.variant,
        epsilon_high=loss_rules_of(spec).clip_high,
        beta=rl.kl_weight,
        learning_rate=inner.learning_rate,
        lr_scheduler_type="constant",
        adam_beta1=inner.betas[0],
        adam_beta2=inner.betas[1],
        weight_decay=inner.weight_decay,
        max_grad_norm=inner.clip_norm,
        activation_checkpointing=False,
        use_cpu=True,
        bf16=False,
        seed=spec.seed,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    rows = map(json.loads, (folder / rl.prompts).read_text().splitlines())
    trainer = GRPOTrainer(
        AutoModelForCausalLM.from_pretrained(spec.model.checkpoint, dtype=torch.float32),
        reward_funcs=runpy.run_path(str(folder / rl.code))[reward],
        args=settings,
        train_dataset=Dataset.from_list(list(rows)),
        peft_config=LoraConfig(
            task_type="CAUSAL_LM",
            r=spec.adapter.rank,
            lora_alpha=spec.adapter.alpha,
            target_modules="all-linear",
        ),
        callbacks=[progress],
    )
    trainer.train()
    return trainer.model.merge_and_unload(), progress
