"""The task of `demo --task agent`: questions about orders, which two chained tool calls answer.

The order names a customer and a product. The policy must look up the one that the question is
about, and pick the right field. The demonstrations teach only how calls are written: none of them
has such a question.
"""

import json
import random
import shutil
from collections.abc import Iterator
from pathlib import Path

from pydantic import JsonValue

from p2pdiloco.data.records import Message
from p2pdiloco.recipes import fine_tuning, for_rl
from p2pdiloco.spec import AdapterSpec, DataSpec, InnerSpec, RunSpec
from p2pdiloco.spec.files import sha256_of
from p2pdiloco_daemon.demo import orders_tools
from p2pdiloco_daemon.demo.orders_tools import FIELDS, WORDS, Shop

CODE_FILE, PROMPTS_FILE, WARM_START = "tools.py", "prompts.jsonl", "warm-start"
SEQUENCE_LENGTH = 256
LEARNING_RATE = 1.2e-3
"""Above that of new runs, so that a CPU shows the result within minutes."""
DEMONSTRATED_ORDERS, ASKED_ORDERS = range(1000, 2000), range(2000, 10_000)
"""Each asked order is one row, so those that the run holds out occur nowhere in training."""

QUESTIONS = {
    "city": "In which city is the customer of order {}?",
    "language": "Which language does the customer of order {} speak?",
    "color": "What color is the product of order {}?",
    "material": "What material is the product of order {}?",
}
SAMPLE_QUESTION = QUESTIONS["city"].format(4821)
_OPEN_REQUESTS = (
    "What do we know about order {}?",
    "Which detail can you find on order {}?",
    "Tell me one fact about order {}.",
    "Is there anything on order {} in the records?",
)

TOOLLESS_REWARD = 1 / len(WORDS["city"].split())
"""That of the best policy that calls no tool: a field's values are equally likely, and as many in
each field."""
CHANCE_REWARD = TOOLLESS_REWARD / len(QUESTIONS)
"""That of naming any value of any field."""
UNGUIDED_REWARD = 1 / len(QUESTIONS)
"""That of the best policy that uses the tools but ignores what is asked, as the demonstrations."""


def orders_draft() -> RunSpec:
    """The model is the folder WARM_START, beside the spec. Many small groups put every kind of
    question into each step."""
    draft = fine_tuning("demo", WARM_START, DataSpec(), AdapterSpec(), SEQUENCE_LENGTH)
    files = {"code": CODE_FILE, "prompts": PROMPTS_FILE}
    draft = for_rl(draft, **files, num_groups=12, group_size=4, turns_max=3, answer_tokens_max=20)
    return draft.model_copy(update={"inner": InnerSpec(learning_rate=LEARNING_RATE)})


def is_orders(run: RunSpec) -> bool:
    return run.code_digest == sha256_of(Path(orders_tools.__file__))


def write_orders_task(folder: Path) -> None:
    shutil.copyfile(orders_tools.__file__, folder / CODE_FILE)
    with (folder / PROMPTS_FILE).open("w") as file:
        file.writelines(f"{json.dumps(row)}\n" for row in questions())


def questions() -> Iterator[dict[str, JsonValue]]:
    rng = random.Random(0)
    for order in ASKED_ORDERS:
        field = rng.choice(list(QUESTIONS))
        prompt: JsonValue = [{"role": "user", "content": QUESTIONS[field].format(order)}]
        yield {"prompt": prompt, "order": order, "field": field}


def demonstrations(count: int) -> Iterator[list[Message]]:
    """Yields chats that answer an open request with any one fact. The fields take turns."""
    rng, shop = random.Random(0), Shop()
    paths = [(table, field) for table, fields in FIELDS.items() for field in fields]
    for index, order in enumerate(rng.sample(DEMONSTRATED_ORDERS, count)):
        table, field = paths[index % len(paths)]
        shop.reset(order)
        yield [
            {"role": "user", "content": rng.choice(_OPEN_REQUESTS).format(order)},
            *_exchange(shop, "get_order", {"id": order}),
            *_exchange(shop, f"get_{table}", {"name": shop.facts[table]}),
            {"role": "assistant", "content": shop.facts[field]},
        ]


def _exchange(shop: Shop, tool: str, arguments: dict[str, JsonValue]) -> list[Message]:
    call: JsonValue = {"type": "function", "function": {"name": tool, "arguments": arguments}}
    return [
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "content": str(getattr(shop, tool)(**arguments))},
    ]
