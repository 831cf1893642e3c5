"""The task of `demo --task agent`: questions about orders, which take two chained tool calls.

An order names a customer and a product. The policy must look up whichever of them the question is
about, and pick the right field. The demonstrations teach only how calls are written, since none of
them has such a question.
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
from p2pdiloco_daemon.workflows.demo import orders_tools
from p2pdiloco_daemon.workflows.demo.orders_tools import FIELDS, WORDS, Shop

CODE_FILE = "tools.py"
PROMPTS_FILE = "prompts.jsonl"
WARM_START = "warm-start"
SEQUENCE_LENGTH = 256
LEARNING_RATE = 1.2e-3
"""The learning rate is above the default, so that a CPU shows the result within minutes."""
DEMONSTRATED_ORDERS = range(1000, 2000)
"""The order numbers from which the demonstrations are drawn."""
ASKED_ORDERS = range(2000, 10_000)
"""The order numbers in the prompts. Each is in one row, so held-out orders are never trained on."""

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
"""The reward of the best policy that calls no tool.

Every field has the same number of values, and they are equally likely.
"""


def orders_draft() -> RunSpec:
    """Returns the draft spec, whose model is the folder WARM_START beside it.

    It uses many small groups, so that each step has every kind of question.
    """
    draft = fine_tuning("demo", WARM_START, DataSpec(), AdapterSpec(), SEQUENCE_LENGTH)
    files = {"code": CODE_FILE, "prompts": PROMPTS_FILE}
    draft = for_rl(draft, **files, num_groups=12, group_size=4, turns_max=3, answer_tokens_max=20)
    return draft.model_copy(update={"inner": InnerSpec(learning_rate=LEARNING_RATE)})


def is_orders(run: RunSpec) -> bool:
    """Whether the run uses this task's code."""
    return run.code_digest == sha256_of(Path(orders_tools.__file__))


def write_orders_task(folder: Path) -> None:
    """Writes the task's code and prompts into the folder."""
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
    rng = random.Random(0)
    shop = Shop()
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
    """Returns a call of the tool and the tool's reply, as two messages."""
    call: JsonValue = {"type": "function", "function": {"name": tool, "arguments": arguments}}
    return [
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "content": str(getattr(shop, tool)(**arguments))},
    ]
