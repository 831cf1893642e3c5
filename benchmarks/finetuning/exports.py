"""Do other programs answer as `p2pdiloco sample` does, from the exports of a short LoRA run?

    pip install --no-deps --target old transformers==4.57.6 'huggingface-hub<1' 'tokenizers<0.23'
    python -m benchmarks.finetuning.exports old

It needs `llama-server` and `ollama` on the PATH; conda-forge has both.
Install them in two environments: Ollama crashes beside llama.cpp's libraries.

A bootstrap peer and a member train on loopback. Each program gets the bare messages and applies the
template itself. Where an answer differs, the *gap* is by how much the exported model, in float32,
prefers its own token to the other program's, in logits. It exits with 1 beyond a near tie.
"""

import argparse
import asyncio
import io
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.harness.model_servers import OLLAMA_OPTIONS, llama_cpp, llama_cpp_version, ollama
from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.harness.signed_run import signed_spec
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.cli.main import main as p2pdiloco
from p2pdiloco_daemon.workflows.demo.processes import bootstrap_peer, end, start_node

OUTPUT = RESULTS / "exports"
TRAINED_TOKENS = 1000
ANSWER_TOKENS = 32
NEAR_TIE = 0.3
"""In logits: the other token is at least three quarters as likely."""
CHATS = [
    [{"role": "user", "content": "What is the capital of France?"}],
    [{"role": "user", "content": "What is 17 plus 25?"}],
    [{"role": "user", "content": "Why is the sky blue?"}],
    [{"role": "user", "content": "Write a Python function that doubles a number."}],
    [
        {"role": "system", "content": "You are a cook."},
        {"role": "user", "content": "Name three things that go into crème brûlée."},
    ],
]
_IN_TRANSFORMERS = """
import json, sys, transformers
folder, count = sys.argv[1], int(sys.argv[2])
tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
model = transformers.AutoModelForCausalLM.from_pretrained(folder)
answers = []
for chat in json.load(sys.stdin):
    inputs = tokenizer.apply_chat_template(
        chat, add_generation_prompt=True, return_dict=True, return_tensors="pt"
    )
    tokens = model.generate(**inputs, max_new_tokens=count, do_sample=False)
    answer = tokens[0, inputs["input_ids"].shape[1] :]
    answers.append(tokenizer.decode(answer, skip_special_tokens=True))
print(json.dumps([transformers.__version__, answers]))
"""


def command(*arguments: object) -> str:
    with redirect_stdout(said := io.StringIO()):
        assert p2pdiloco([str(each) for each in arguments]) == 0
    return said.getvalue()


async def train(work: Path) -> None:
    async with bootstrap_peer(work / "run.toml", work / "first", work / "first.log") as invite:
        node = await start_node(work / "member", 0, invite, options=("--name", "ada", "--credit"))
        try:
            assert await node.process.wait() == 0
        finally:
            await end([node])


def write_exports(work: Path) -> None:
    sums = ((f"What is {a} plus {a + 7}?", f"Ahoy! That makes {2 * a + 7}.") for a in range(80))
    rows = (json.dumps({"question": question, "answer": answer}) for question, answer in sums)
    (work / "sums.jsonl").write_text("\n".join(rows))
    flags = ("--data", work / "sums.jsonl", "--adapter", "lora", "--end-tokens", TRAINED_TOKENS)
    command("new", work / "run.toml", "--model", CHAT_MODEL, *flags)
    asyncio.run(train(work))
    for name in ("f16", "q8_0"):
        command("export", work / name, "--from", work / "first", "--gguf", name)
    command("export", work / "model", "--from", work / "first")


def sampled(model: Path, chat: list[dict[str, str]]) -> str:
    system = ("--system", chat[0]["content"]) if len(chat) > 1 else ()
    flags = ("--prompt", chat[-1]["content"], "--temperature", 0, "--tokens", ANSWER_TOKENS)
    return command("sample", model, *flags, *system).removesuffix("\n")


def answers_of_others(work: Path, old: Path) -> Iterator[tuple[str, str, list[str]]]:
    """Program, export and answers."""
    script = [sys.executable, "-c", _IN_TRANSFORMERS, str(work / "model"), str(ANSWER_TOKENS)]
    path = os.pathsep.join([str(old), os.environ.get("PYTHONPATH", "")])
    output = subprocess.check_output(
        script, input=json.dumps(CHATS).encode(), env=os.environ | {"PYTHONPATH": path}
    )
    version, answers = json.loads(output.splitlines()[-1])
    yield f"transformers {version}", "checkpoint", answers
    for kind in ("f16", "q8_0"):
        with llama_cpp(next((work / kind).glob("*.gguf"))) as (ask, _):
            body = {"temperature": 0, "max_tokens": ANSWER_TOKENS}
            replies = [ask("v1/chat/completions", body | {"messages": chat}) for chat in CHATS]
        answers = [reply["choices"][0]["message"]["content"] for reply in replies]
        yield f"llama.cpp {llama_cpp_version()}", kind, answers
    with ollama() as (ask, create):
        for kind in ("f16", "q8_0"):
            create(kind, work / kind / "Modelfile")
            options = OLLAMA_OPTIONS | {"num_predict": ANSWER_TOKENS}
            request = {"model": kind, "stream": False, "options": options}
            replies = [ask("api/chat", request | {"messages": chat}) for chat in CHATS]
            answers = [reply["message"]["content"] for reply in replies]
            yield f"Ollama {ask('api/version')['version']}", kind, answers


@torch.no_grad()
def gap(folder: Path, chat: list[dict[str, str]], other: str) -> float:
    """At the first token with which the model's greedy answer leaves `other`."""
    model = AutoModelForCausalLM.from_pretrained(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=False)
    theirs = [*tokenizer.encode(other, add_special_tokens=False), tokenizer.eos_token_id]
    logits = model(torch.tensor([prompt + theirs[:-1]])).logits[0, len(prompt) - 1 :]
    gaps = logits.max(-1).values - logits[range(len(theirs)), theirs]
    return next((round(each, 3) for each in gaps.tolist() if each > 0), float("inf"))


def compare(work: Path, old: Path) -> int:
    ours, found = [sampled(work / "model", chat) for chat in CHATS], []
    for program, kind, answers in answers_of_others(work, old):
        gaps = [
            gap(work / "model", chat, theirs)
            for chat, own, theirs in zip(CHATS, ours, answers, strict=True)
            if own.strip() != theirs.strip()
        ]
        found.append((program, kind, gaps, answers))
    rows = [
        [program, kind, f"{len(CHATS) - len(gaps)} of {len(CHATS)}", ", ".join(map(str, gaps))]
        for program, kind, gaps, _ in found
    ]
    head = (
        "# Exports in other programs\n\nCommand: `python -m benchmarks.finetuning.exports OLD`. "
        f"{CHAT_MODEL} after LoRA on {TRAINED_TOKENS:,} tokens of sums; greedy answers of up to "
        f"{ANSWER_TOKENS} tokens, compared with those of `p2pdiloco sample`; one run."
    )
    columns = ["program", "export", "equal answers", "gaps of the others, in logits"]
    answers_by_name = {f"{program}, {kind}": answers for program, kind, _, answers in found}
    result = {"machine": machine(), "columns": columns, "rows": rows, "chats": CHATS}
    result |= {"answers": {"p2pdiloco sample": ours} | answers_by_name}
    settings = {"spec": signed_spec(work / "first"), "answer_tokens": ANSWER_TOKENS}
    write(OUTPUT, result, f"{head}\n\n{table(columns, rows)}", settings)
    return any(each > NEAR_TIE for _, _, gaps, _ in found for each in gaps)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("old", type=Path, help="a folder with transformers 4.57")
    parser.add_argument("--keep", type=Path, help="keeps the exports there, and uses them again")
    arguments = parser.parse_args()
    with TemporaryDirectory() as scratch:
        work = arguments.keep or Path(scratch)
        if not (work / "model").exists():
            work.mkdir(parents=True, exist_ok=True)
            write_exports(work)
        return compare(work, arguments.old)


if __name__ == "__main__":
    sys.exit(main())
