"""A transformers.Trainer as a learner: LoRA on each member's own text.

python examples/trainer.py my.txt            # starts a run, and prints its invite
python examples/trainer.py my.txt INVITE     # joins it, here or on another machine
"""

import argparse
import random
from pathlib import Path

from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

import p2pdiloco

parser = argparse.ArgumentParser()
parser.add_argument("text", type=Path)
parser.add_argument("invite", nargs="?")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument("--steps", type=int, default=200)
arguments = parser.parse_args()

tokens = AutoTokenizer.from_pretrained(arguments.model)(arguments.text.read_text())["input_ids"]
rows = [tokens[start : start + 64] for start in range(0, len(tokens) - 63, 64)]

base = AutoModelForCausalLM.from_pretrained(arguments.model, dtype="float32")
model = get_peft_model(
    base, LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear", lora_alpha=16)
)

if arguments.invite:
    callback = p2pdiloco.SwarmCallback(invite=arguments.invite)
else:
    callback = p2pdiloco.SwarmCallback(start="lora.toml")

settings = TrainingArguments(
    output_dir="lora",
    max_steps=arguments.steps,
    per_device_train_batch_size=2,
    learning_rate=1e-3,
    logging_steps=10,
    seed=random.randrange(1 << 31),  # members with the same text need different orders
    dataloader_pin_memory=False,
)
dataset = [{"input_ids": row, "labels": row} for row in rows]
Trainer(model, settings, train_dataset=dataset, callbacks=[callback]).train()
model.save_pretrained("lora")
