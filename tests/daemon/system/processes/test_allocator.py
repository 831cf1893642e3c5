"""What a process of ours keeps beyond its tensors."""

import os
import subprocess
import sys

import pytest

PRODUCTS_OF_MANY_LENGTHS = """
import contextlib, psutil
from p2pdiloco_daemon.cli.main import main

with contextlib.suppress(SystemExit):
    main(["--version"])

import torch

def multiply(lengths):
    for length in lengths:
        torch.ones(length, 64, dtype=torch.bfloat16) @ torch.ones(64, 64, dtype=torch.bfloat16)
    return psutil.Process().memory_info().rss

before = multiply(range(100, 200))
print(multiply(range(200, 700)) - before)
"""


@pytest.mark.exhaustive
def test_sequences_of_ever_new_lengths_do_not_fill_the_memory_with_kernels() -> None:
    environment = {k: v for k, v in os.environ.items() if not k.endswith("CACHE_CAPACITY")}
    command = [sys.executable, "-c", PRODUCTS_OF_MANY_LENGTHS]
    assert int(subprocess.check_output(command, env=environment).split()[-1]) < 50_000_000
