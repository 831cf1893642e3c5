"""Checks that answers are learnt behind the export's prompts, and counts what that costs.

    python -m benchmarks.devices.chat_prompts

1. Every chat template that TRL ships gets chats of three questions, of each kind in `KINDS`. An
   answer is wrong unless a sequence has the tokens of the export's prompt, and then as its targets
   the answer and its reasoning. Where no answer reasons, the prompt is asked for with
   `enable_thinking = true`, as llama.cpp does.
2. A new run of SmolLM2-135M-Instruct, with Qwen3's template, trains on chats of five answers with
   reasoning. All parts are equally long. The tokens that its learner computes in two steps on one
   CPU thread are counted at the embedding, and compared with those of the separate sequences.
3. The passes for two such chats are planned, but not run, for Llama 3.1 8B on GPUs of 8 and 24 GB.
"""

import json
import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.harness import reporting
from benchmarks.harness.asked_as_trained import (
    KINDS,
    Row,
    faults,
    published_templates,
    row_of,
    tokenizer_for,
    train,
)
from benchmarks.harness.devices.cards import card
from benchmarks.harness.devices.real_sizes import write_zeros
from benchmarks.harness.planned_step import run_of
from p2pdiloco.data.records import Example
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.errors import UserError
from p2pdiloco.learn.layout import Layout, tree_rules
from p2pdiloco.models.checkpoint import load_config
from p2pdiloco.models.memory.fit import Preferences
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.models.skeleton import meta_model
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.text import TextTask
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.training.learner.fitting import choose_fit
from p2pdiloco_daemon.training.learner.messages import Start

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PART_TOKENS = (50, 120)
"""The lengths of a question, a thought and an answer."""
PLANNED_PART_TOKENS = (100, 300)
CARDS_GIB = (8, 24)
NUM_CHATS = 16
NUM_STEPS = 2
WORDS = ("the", "boat", "is", "near", "a", "small", "red", "house", "and", "we", "go", "home")
"""Each is one token."""


def main() -> None:
    with TemporaryDirectory() as scratch:
        templates = _template_outcomes(Path(scratch))
        costs = [_cost(size, Path(scratch) / str(size)) for size in PART_TOKENS]
        plans = [_plan(size, Path(scratch) / f"plan-{size}") for size in PLANNED_PART_TOKENS]
    outcomes = ["right", "refused", "wrong"]
    by_kind = [[kind, *(counts[each] for each in outcomes)] for kind, counts in templates.items()]
    report = "\n\n".join(
        [
            reporting.table(["chats", *(f"templates: {each}" for each in outcomes)], by_kind),
            reporting.table(list(costs[0]), [list(each.values()) for each in costs]),
            reporting.table(list(plans[0]), [list(each.values()) for each in plans]),
        ]
    )
    result = {"templates": templates, "costs": costs, "plans": plans}
    reporting.write(reporting.RESULTS / "chat_prompts", result, report, {"model": MODEL})


def _template_outcomes(folder: Path) -> dict[str, Counter[str]]:
    outcomes = {kind: Counter[str]() for kind in KINDS}
    for name, template in published_templates().items():
        tokenizer = tokenizer_for(template)
        for kind in KINDS:
            try:
                found = list(faults(train(tokenizer, [row_of(kind)], folder), row_of(kind)))
            except UserError:
                outcomes[kind]["refused"] += 1
                continue
            outcomes[kind]["wrong" if found else "right"] += 1
            if found:
                print(name, kind, *found)
    return outcomes


def _cost(part_tokens: int, folder: Path) -> dict[str, object]:
    task = _task(part_tokens, folder)
    model = task.model("float32")
    start = Start("", "", "node", "cpu", 1, Preferences(precision="float32").model_dump_json())
    fit = choose_fit(task.spec, start, task.prefix_tokens(), task.tree_tokens()).fit
    trainer = task.trainer(model, "node", "cpu", fit)
    trainer.steer(0.0, 1)
    trainer.step()  # The first step also probes the model.
    stream = task.batches("node")
    stream.cursor = trainer.cursor
    trees = stream.next_batch(NUM_STEPS * task.spec.inner.step_examples)
    assert isinstance(trees, Sequence)
    computed: list[int] = []
    embedding = model.get_input_embeddings()
    with embedding.register_forward_hook(lambda _, ids, __: computed.append(ids[0].numel())):
        for _ in range(NUM_STEPS):
            trainer.step()
    separate = sum(len(each.tokens) - 1 for tree in trees for each in tree.sequences())
    return {
        "tokens of a part": part_tokens,
        "separate sequences": separate,
        "as stored": round(sum(len(tree.tokens) for tree in trees) / separate, 3),
        "computed": round(sum(computed) / separate, 3),
    }


def _plan(part_tokens: int, folder: Path) -> dict[str, object]:
    """Returns the tokens in the planned passes of a step, over those of the separate sequences."""
    tokenizer = load_tokenizer(MODEL)
    tokenizer.chat_template = published_templates()["qwen3"]
    folder.mkdir()
    trees = train(tokenizer, _rows(part_tokens, 2), folder).examples
    sequences = sorted((each for tree in trees for each in tree.sequences()), key=_length)[::-1]
    base = write_zeros(folder / "base", "Llama-3.1-8B")
    spec = run_of(base, _length(sequences[0]))
    layout = Layout(trees=tree_rules(meta_model(load_config(str(base))), 1, False, True))
    separate = sum(_length(each) - 1 for each in sequences)
    result: dict[str, object] = {"tokens of a part": part_tokens, "separate sequences": separate}
    for gib in CARDS_GIB:
        fit = plan_fit(spec, replace(card(gib), tree_tokens=_length(trees[0])), Preferences())
        passes = layout.passes([[each] for each in sequences], fit.budget, fit.checkpointed_budget)
        computed = sum(len(each.rows) * each.width for each in passes)
        result[f"planned for {gib} GB"] = round(computed / separate, 3)
    return result


def _length(example: Example) -> int:
    return len(example.tokens)


def _rows(part_tokens: int, num_chats: int) -> list[Row]:
    generator = random.Random(0)

    def text() -> str:
        return " ".join(generator.choices(WORDS, k=part_tokens))

    def exchange() -> list[Row]:
        answer = {"role": "assistant", "reasoning_content": text(), "content": text()}
        return [{"role": "user", "content": text()}, answer]

    return [{"messages": [each for _ in range(5) for each in exchange()]} for _ in range(num_chats)]


def _task(part_tokens: int, folder: Path) -> TextTask:
    """Builds a new run on chats whose parts have this length."""
    run = folder / "run"
    run.mkdir(parents=True)
    (folder / "chats.jsonl").write_text("\n".join(map(json.dumps, _rows(part_tokens, NUM_CHATS))))
    (folder / "qwen3.jinja").write_text(published_templates()["qwen3"])
    data = DataSpec(source="files", paths=("chats.jsonl",), chat_template="qwen3.jinja")
    draft = with_defaults(fine_tuning("chats", MODEL, data, AdapterSpec(), 4096))
    spec = build_run(Inputs(draft, folder), run, is_kept=False).spec
    task = open_task(spec, RunFiles.in_directory(run))
    assert isinstance(task, TextTask)
    return task


if __name__ == "__main__":
    main()
