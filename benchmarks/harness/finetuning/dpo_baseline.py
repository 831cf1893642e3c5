"""`trl.DPOTrainer` with the model and adapter of one of our runs. It reads the rows itself."""

from collections.abc import Mapping, Sequence

import torch
from datasets import Dataset
from peft import LoraConfig, PeftModel
from transformers import AutoModelForCausalLM, set_seed
from trl import DPOConfig, DPOTrainer

from p2pdiloco.tasks.base import Task


def dpo_trainer(
    task: Task,
    rows: Sequence[Mapping[str, object]],
    dtype: torch.dtype = torch.float32,
    **options: object,
) -> DPOTrainer:
    spec, adapter = task.spec, task.spec.adapter
    assert adapter
    set_seed(spec.seed)
    model, lora = AutoModelForCausalLM.from_pretrained(task.files.base, dtype=dtype), None
    if adapter.start:
        model = PeftModel.from_pretrained(model, adapter.start, is_trainable=True)
    else:
        lora = LoraConfig(
            task_type="CAUSAL_LM",
            r=adapter.rank,
            lora_alpha=adapter.alpha,
            target_modules="all-linear",
        )
    settings = DPOConfig(
        output_dir=str(task.files.root.parent / "dpo"),
        use_cpu=True,
        bf16=dtype == torch.bfloat16,
        activation_checkpointing=False,
        beta=spec.inner.dpo_beta,
        max_length=spec.data.sequence_length,
        seed=spec.seed,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        **options,
    )
    return DPOTrainer(
        model,
        args=settings,
        train_dataset=Dataset.from_list(list(rows)),
        processing_class=task.tokenizer,
        peft_config=lora,
    )
