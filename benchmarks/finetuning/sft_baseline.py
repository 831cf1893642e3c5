"""`trl.SFTTrainer` with the model, adapter, optimizer and examples of one of our runs."""

from collections.abc import Iterable
from pathlib import Path

import numpy as np
import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer, set_seed
from trl import SFTConfig, SFTTrainer

from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, training_shards

WARMUP_STEPS = 10


def epoch_trainer(
    spec: RunSpec, first: Path, rate: float, batch_size: int, *, bf16: bool
) -> SFTTrainer:
    """It makes one pass over all examples, with a short warm-up and a linear decay."""
    assert spec.adapter
    files = RunFiles.in_directory(first)
    shards = (Shard(files.root / file.name) for file in training_shards(spec))
    examples = [example for shard in shards for example in shard]
    dtype = torch.bfloat16 if bf16 else torch.float32
    set_seed(spec.seed)
    settings = SFTConfig(
        output_dir=str(first.parent / "sft"),
        use_cpu=True,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        bf16=bf16,
        num_train_epochs=1,
        learning_rate=rate,
        per_device_train_batch_size=batch_size,
        warmup_steps=WARMUP_STEPS,
        gradient_checkpointing=False,
        padding_free=True,
        max_length=None,
        seed=spec.seed,
    )
    return SFTTrainer(
        AutoModelForCausalLM.from_pretrained(files.base, dtype=dtype),
        settings,
        train_dataset=Dataset.from_list(labelled_rows(examples)),
        processing_class=AutoTokenizer.from_pretrained(files.tokenizer),
        peft_config=LoraConfig(
            task_type="CAUSAL_LM",
            r=spec.adapter.rank,
            lora_alpha=spec.adapter.alpha,
            target_modules="all-linear",
        ),
    )


def labelled_rows(examples: Iterable[Example]) -> list[dict[str, list[int]]]:
    return [
        {"input_ids": e.tokens.tolist(), "labels": np.where(e.is_target, e.tokens, -100).tolist()}
        for e in examples
    ]
