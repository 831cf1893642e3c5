"""Rewards for questions about a short note, as `trl.GRPOTrainer` takes them.

python examples/rewards.py > prompts.jsonl
p2pdiloco train --model HuggingFaceTB/SmolLM2-135M-Instruct \\
    --code examples/rewards.py --prompts prompts.jsonl --max-length 128
"""

import json
import random
import re

NAMES = ("Ada", "Ben", "Cleo", "Dan", "Eva", "Finn", "Gus", "Hana")
CITIES = ("Oslo", "Lima", "Rome", "Cairo", "Tokyo", "Paris", "Delhi", "Quito")


def names_the_city(completions, city, **kwargs):
    """Returns 1 for an answer that names the right city and no other."""
    named = [set(CITIES).intersection(_words(completion)) for completion in completions]
    return [float(found == {wanted}) for found, wanted in zip(named, city, strict=True)]


def is_brief(completions, **kwargs):
    return [float(0 < len(_words(completion)) <= 5) for completion in completions]


reward_funcs = [names_the_city, is_brief]
reward_weights = [1.0, 0.2]


def _words(completion):
    return re.findall(r"\w+", completion[-1]["content"])


def _row(rng):
    homes = dict(zip(rng.sample(NAMES, 3), rng.sample(CITIES, 3), strict=True))
    note = " ".join(f"{name} lives in {city}." for name, city in homes.items())
    name = rng.choice(list(homes))
    question = {"role": "user", "content": f"{note} Where does {name} live?"}
    return {"prompt": [question], "city": homes[name]}


if __name__ == "__main__":
    for seed in range(2000):
        print(json.dumps(_row(random.Random(seed))))
