"""The engine beside llama.cpp's server: one thread each, float32 weights, keys and values.

    python -m benchmarks.rollouts.llama_server PATH_OF_LLAMA_SERVER [MODEL]

It needs a Llama with SmolLM's tokenizer. Both decode greedily and without
drafts. Each load is asked twice: for one token, which times the prompts, and then for many, with
the prompts cached. Flash attention is off. With it, at 2,049 tokens, llama.cpp prefilled twice as
fast but decoded at less than a third of the speed.
"""

import json
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import torch
from transformers import PreTrainedModel, PreTrainedTokenizerBase

from benchmarks.harness.model_servers import Ask, llama_cpp
from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.rollouts.review import MODEL, load, source_text
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.request import Request
from p2pdiloco.rollout.sampling import Sampling

OUTPUT = RESULTS / "rollout_llama_server"
LOADS = ((1, 2049), (1, 65), (8, 65))
"""Sequences at once, and the tokens of each prompt: whole blocks of the prefix cache, and one."""
ANSWER_TOKENS = 32

Prompts = Sequence[Sequence[int]]
Generate = Callable[[Prompts, int], tuple[list[list[int]], float]]
"""Gives so many tokens for each prompt, and the CPU seconds that they took."""


def write_gguf(model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase, path: Path) -> None:
    gguf, config = import_module("gguf"), model.config
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_block_count(config.num_hidden_layers)
    writer.add_context_length(config.max_position_embeddings)
    writer.add_embedding_length(config.hidden_size)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_head_count(config.num_attention_heads)
    writer.add_head_count_kv(config.num_key_value_heads)
    writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    writer.add_rope_freq_base(config.rope_parameters["rope_theta"])
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokenizer.convert_ids_to_tokens(range(config.vocab_size)))
    merges = json.loads(tokenizer.backend_tokenizer.to_str())["model"]["merges"]
    writer.add_token_merges([" ".join(pair) for pair in merges])
    writer.add_eos_token_id(tokenizer.eos_token_id)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config.num_hidden_layers)
    for name, parameter in model.named_parameters():
        weight = parameter.detach()
        if name.endswith(("q_proj.weight", "k_proj.weight")):  # it rotates neighbours, not halves
            weight = (
                weight.unflatten(0, (-1, 2, config.head_dim // 2)).transpose(1, 2).flatten(0, 2)
            )
        writer.add_tensor(names.get_name(name, try_suffixes=(".weight",)), weight.numpy())
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


@contextmanager
def serving(program: str, weights: Path, num_rows: int, length: int) -> Iterator[Generate]:
    options = "-tb 1 -ctk f32 -ctv f32 -fa off --cache-ram 0"
    sizes = f"-np {num_rows} -c {num_rows * (length + 256)}"
    with llama_cpp(weights, f"{options} {sizes}", program) as (ask, pid):
        yield partial(_from_server, ask, psutil.Process(pid))


def _from_server(
    ask: Ask, server: psutil.Process, prompts: Prompts, num_tokens: int
) -> tuple[list[list[int]], float]:
    started = sum(server.cpu_times()[:2])
    body = {
        "prompt": prompts,
        "n_predict": num_tokens,
        "temperature": 0,
        "samplers": ["temperature"],
    }
    answers = ask("completion", body | {"ignore_eos": True, "return_tokens": True})
    tokens = [answer["tokens"] for answer in (answers if isinstance(answers, list) else [answers])]
    return tokens, sum(server.cpu_times()[:2]) - started


def _from_engine(
    engine: Engine, prompts: Prompts, num_tokens: int
) -> tuple[list[list[int]], float]:
    started, greedy = time.process_time(), Sampling(temperature=0.0)
    for name, prompt in enumerate(prompts):
        engine.submit(
            Request(
                id=str(name),
                trajectory="",
                prompt=tuple(prompt),
                num_tokens_max=num_tokens,
                sampling=greedy,
            )
        )
    tokens: list[list[int]] = [[] for _ in prompts]
    while engine.has_work:
        for progress in engine.step():
            tokens[int(progress.id)] += [token.token for token in progress.tokens]
    return tokens, time.process_time() - started


def _rates(generate: Generate, prompts: Prompts) -> tuple[list[list[int]], list[float]]:
    _first, prefill_s = generate(prompts, 1)
    tokens, decode_s = generate(prompts, ANSWER_TOKENS)
    return tokens, [sum(map(len, prompts)) / prefill_s, sum(map(len, tokens)) / decode_s]


def main(program: str, source: str = MODEL) -> None:
    torch.set_num_threads(1)
    model, prompter = load(source)
    rng, rows = random.Random(0), []
    with TemporaryDirectory() as directory:
        weights = Path(directory, "model.gguf")
        write_gguf(model, prompter.tokenizer, weights)
        engine = Engine(model, Limits(), time.process_time)
        for num_rows, length in LOADS:
            texts = [f"# {rng.random()}\n{source_text(rng, 8 * length)}" for _ in range(num_rows)]
            prompts = [prompter.text_prompt(text)[:length] for text in texts]
            with serving(program, weights, num_rows, length) as generate:
                their_tokens, theirs = _rates(generate, prompts)
            tokens, ours = _rates(partial(_from_engine, engine), prompts)
            num_same = sum(a == b for a, b in zip(tokens, their_tokens, strict=True))
            rates = [round(rate, 1) for pair in zip(ours, theirs, strict=True) for rate in pair]
            rows.append([num_rows, length, *rates, num_same])
    told = subprocess.run([program, "--version"], capture_output=True, text=True, check=True)
    version = next(line for line in told.stderr.splitlines() if line.startswith("version"))
    columns = ["at once", "prompt tokens", "prefill: engine", "prefill: llama.cpp"]
    columns += ["decode: engine", "decode: llama.cpp", "identical answers"]
    head = (
        "# The engine beside llama.cpp\n\nCommand: `python -m benchmarks.rollouts.llama_server`."
        f" Tokens per CPU second of {source} on one thread, with float32 weights, keys and values;"
        f" greedy answers of {ANSWER_TOKENS} tokens, without drafts; one run. llama.cpp {version}."
    )
    result = {"machine": machine(), "columns": columns, "rows": rows}
    settings = {"model": source, "engine": Limits(), "answer_tokens": ANSWER_TOKENS}
    write(OUTPUT, result, f"{head}\n\n{table(columns, rows)}", settings)


if __name__ == "__main__":
    main(*sys.argv[1:])
