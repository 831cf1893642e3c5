"""The instruct model of the rollout benchmarks, and the source code that they show it.

The code is that of short functions from Python's standard library.
"""

import ast
import inspect
import random
from functools import cache
from importlib import import_module

from transformers import AutoTokenizer, PreTrainedModel

from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.rollout.prompting import Prompter, end_tokens_of

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MODULES = ("base64", "calendar", "fnmatch", "heapq", "posixpath", "shlex", "shutil", "statistics")


def load(source: str) -> tuple[PreTrainedModel, Prompter]:
    """The model in float32, and its chat format."""
    model, tokenizer = load_checkpoint(source), AutoTokenizer.from_pretrained(source)
    return model, Prompter(tokenizer, end_tokens_of(tokenizer, model.generation_config))


def source_text(rng: random.Random, num_chars: int) -> str:
    """At least so many characters of functions."""
    text = ""
    while len(text) < num_chars:
        text += rng.choice(functions_of(MODULES)) + "\n\n"
    return text


@cache
def functions_of(modules: tuple[str, ...]) -> list[str]:
    """The sources of their short functions."""
    trees = (ast.parse(inspect.getsource(import_module(name))) for name in modules)
    sources = (
        ast.unparse(n) for tree in trees for n in tree.body if isinstance(n, ast.FunctionDef)
    )
    return [source for source in sources if 150 < len(source) < 450 and source.startswith("def ")]
