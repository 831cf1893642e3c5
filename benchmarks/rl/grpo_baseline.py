"""`trl.GRPOTrainer` with the model, adapter, optimizer, prompts, tools and rewards of a run."""

import json
import math
import time
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import patch

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, TrainerCallback, set_seed
from trl import GRPOConfig, GRPOTrainer

from benchmarks.rl.two_nodes import Goal, Trained
from p2pdiloco.models.hardware.accelerators import has_native_bf16
from p2pdiloco.spec import RunSpec
from p2pdiloco.tasks.rl.rules import limits_of, loss_rules_of, rl_of
from p2pdiloco_daemon.training.rl.user_code.conventions import UserCode

MICRO_BATCH = 4
"""A CPU takes a batch faster in such parts, which have less padding. The gradient is the same."""


@dataclass
class Progress(TrainerCallback):  # type: ignore[misc]
    """The CPU and wall time after each optimizer step, and the mean reward of each generation."""

    goal: Goal
    cpu_s: list[float] = field(default_factory=list)
    wall_s: list[float] = field(default_factory=list)
    rewards: list[float] = field(default_factory=list)

    def on_step_end(self, *_arguments: Any, **_keywords: Any) -> None:
        self.cpu_s.append(time.process_time())
        self.wall_s.append(time.monotonic())

    def on_log(
        self, _args: Any, _state: Any, control: Any, *, logs: dict[str, float], **_keywords: Any
    ) -> None:
        self.rewards += [logs["reward"]] if "reward" in logs else []
        control.should_training_stop |= self.goal(self.rewards)


def train(
    spec: RunSpec,
    code: Path,
    prompts: Path,
    num_generations: int,
    tokenizer: Any,
    goal: Goal,
) -> Trained:
    """Trains by a resolved spec, in bf16 if the CPU has it. A generation has a step's trajectories
    and H optimizer steps. Tools need a `tokenizer` with a response template."""
    rl, inner, progress = rl_of(spec), spec.inner, Progress(goal)
    assert spec.adapter
    in_bf16 = has_native_bf16(torch.device("cpu"))
    dtype = torch.bfloat16 if in_bf16 else torch.float32
    module = ModuleType(code.stem)
    exec(code.read_text(), vars(module))
    task = UserCode(module)
    set_seed(spec.seed)
    batch = rl.num_groups_min * rl.group_size // spec.sync.inner_steps
    micro_batch = math.gcd(batch, MICRO_BATCH)
    settings = GRPOConfig(
        output_dir=str(code.parent / "grpo"),
        max_steps=num_generations * spec.sync.inner_steps,
        per_device_train_batch_size=micro_batch,
        gradient_accumulation_steps=batch // micro_batch,
        steps_per_generation=spec.sync.inner_steps * batch // micro_batch,
        num_generations=rl.group_size,
        max_completion_length=spec.data.sequence_length,  # of all turns, with the tools' results
        generation_kwargs={"max_new_tokens": limits_of(spec).answer_tokens_max},
        max_tool_calling_iterations=rl.turns_max - 1,
        temperature=rl.temperature,
        loss_type=rl.variant,
        epsilon_high=loss_rules_of(spec).clip_high,
        beta=rl.kl_weight,
        learning_rate=inner.learning_rate,
        lr_scheduler_type="constant_with_warmup",
        warmup_steps=inner.warmup_steps,
        adam_beta1=inner.betas[0],
        adam_beta2=inner.betas[1],
        weight_decay=inner.weight_decay,
        max_grad_norm=inner.clip_norm,
        activation_checkpointing=False,
        use_cpu=True,
        bf16=in_bf16,
        seed=spec.seed,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    rows = map(json.loads, prompts.read_text().splitlines())
    trainer = GRPOTrainer(
        AutoModelForCausalLM.from_pretrained(spec.model.checkpoint, dtype=dtype),
        reward_funcs=task.reward_funcs,
        environment_factory=task.factory,
        processing_class=tokenizer,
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
    # As on a GPU, the head then scores only the answers, and not prompts and padding too.
    with patch("trl.trainer.utils._use_triton", return_value=True):
        trainer.train()
    ends = slice(spec.sync.inner_steps - 1, None, spec.sync.inner_steps)
    cpu_s, wall_s = (dict(enumerate(each[ends], 1)) for each in (progress.cpu_s, progress.wall_s))
    return Trained(progress.rewards, cpu_s, wall_s)
