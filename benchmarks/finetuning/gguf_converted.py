"""Do the families that llama.cpp's converter writes answer as they do in transformers?

    python -m benchmarks.finetuning.gguf_converted [MODEL_TYPE ...]

It needs that converter, and what `benchmarks.finetuning.gguf_families` does. A tiny random model of
each family learns sums with LoRA, and is exported in f16. Each program is compared with the model
as it was trained. A request limits only the answer's length, and the export must carry the base's
greedy decoding. The converter takes only published BPE tokenizers, so the models have SmolLM2's,
and Gemma has a small one of SentencePiece.
"""

import json
import sys
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.error import HTTPError

import torch
from transformers import PreTrainedModel, PreTrainedTokenizerBase

from benchmarks.harness.families import FAMILIES
from benchmarks.harness.finetuning.convertible_bases import BATCH_SIZE, CHANGES, RATE, write_inputs
from benchmarks.harness.model_servers import Ask, llama_cpp, llama_cpp_version, ollama
from benchmarks.harness.reporting import RESULTS, WHOLE, machine, table, write
from p2pdiloco.export.gguf_types import ARCHITECTURES
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.workflows.doctor import sample_runs
from p2pdiloco_daemon.workflows.export.conversion import export_gguf

OUTPUT = RESULTS / "gguf_converted"
STEPS, ANSWER_TOKENS = 40, 16
QUESTIONS = ("What is 17 plus 25?", "What is 3 plus 4?", "What makes that?")
CHATS = [[{"role": "user", "content": each}] for each in QUESTIONS]


@torch.no_grad()
def greedy(
    model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase, chat: list[dict[str, str]]
) -> tuple[list[int], list[float]]:
    """Returns the answer's tokens without its end, and their log probabilities."""
    prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=False)
    tokens, logprobs = list[int](), list[float]()
    for _ in range(ANSWER_TOKENS):
        output = model(torch.tensor([prompt + tokens]), logits_to_keep=1)
        logprob, token = output.logits[0, -1].log_softmax(-1).max(-1)
        if token == tokenizer.eos_token_id:
            break
        tokens.append(int(token))
        logprobs.append(float(logprob))
    return tokens, logprobs


def in_ollama(ask: Ask, name: str) -> list[str]:
    body = {"model": name, "stream": False, "options": {"num_predict": ANSWER_TOKENS}}
    return [ask("api/chat", body | {"messages": chat})["message"]["content"] for chat in CHATS]


def compare(model_type: str, folder: Path) -> dict[str, Any]:
    run = sample_runs.build(partial(write_inputs, model_type), folder)
    trainer, task = run.trainer("cpu", "float32"), run.task()
    losses = [trainer.step().loss for _ in range(STEPS)]
    model, tokenizer = trainer.model.eval(), task.tokenizer
    anchors = [
        torch.cat([model.get_parameter(slot.name).detach().flatten() for slot in p.slots]).numpy()
        for p in fragments_of(run.spec)
    ]
    (out := folder / "out").mkdir()
    export_gguf(task, anchors, out, "f16")
    ours, num_same, errors = [greedy(model, tokenizer, chat) for chat in CHATS], 0, []
    with llama_cpp(out / "a-f16.gguf", options="") as (ask, _):
        for chat, (tokens, logprobs) in zip(CHATS, ours, strict=True):
            body = {"max_tokens": ANSWER_TOKENS, "logprobs": True}
            reply = ask("v1/chat/completions", body | {"messages": chat})["choices"][0]
            theirs = [t for t in reply["logprobs"]["content"] if t["id"] != tokenizer.eos_token_id]
            num_same += [each["id"] for each in theirs] == tokens
            errors += [abs(t["logprob"] - own) for t, own in zip(theirs, logprobs, strict=False)]
    texts = [tokenizer.decode(tokens) for tokens, _ in ours]
    with ollama() as (ask, create):
        create("a", out / "Modelfile")
        try:
            same = sum(a == b for a, b in zip(in_ollama(ask, "a"), texts, strict=True))
        except HTTPError as error:
            same = json.load(error)["error"][:200]
        version = ask("api/version")["version"]
    return {
        "family": FAMILIES[model_type].name,
        "loss": f"{losses[0]:.1f} to {losses[-1]:.1f}",
        "tokens": sum(len(tokens) for tokens, _ in ours),
        "same tokens in llama.cpp": num_same,
        "largest difference of a log probability": round(max(errors), 3),
        f"same text in Ollama {version}": same,
    }


def main() -> int:
    quiet_libraries()
    found = []
    for model_type in sys.argv[1:] or [each for each in FAMILIES if each not in ARCHITECTURES]:
        with TemporaryDirectory() as scratch:
            found.append(compare(model_type, Path(scratch)))
        print(found[-1], file=sys.stderr)
    columns, rows = list(found[0]), [list(each.values()) for each in found]
    head = (
        "# GGUF files by llama.cpp's converter\n\n"
        f"Command: `python -m benchmarks.finetuning.gguf_converted`. Tiny models after {STEPS} "
        f"steps of LoRA, in f16. Of {len(CHATS)} greedy answers, those that equal transformers' "
        f"own. llama.cpp is at {llama_cpp_version()}."
    )
    if part := " ".join(sys.argv[1:]):  # the other families keep their rows
        stored = json.loads(OUTPUT.with_suffix(".json").read_text())["rows"]
        rows = list({row[0]: row for row in stored + rows}.values())
    result = {"machine": machine(), "columns": columns, "rows": rows}
    settings = {"steps": STEPS, "batch_size": BATCH_SIZE, "lr": RATE, "changes": CHANGES}
    write(OUTPUT, result, f"{head}\n\n{table(columns, rows)}", settings, part or WHOLE)
    return any(each["same tokens in llama.cpp"] < len(CHATS) for each in found)


if __name__ == "__main__":
    sys.exit(main())
