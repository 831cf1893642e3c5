"""Runs a command on the null GPU. It needs torch's CUDA build."""

import argparse
import os

from benchmarks.harness.null_gpu.cards import CARDS, environment

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument(
    "--no-values",
    action="store_true",
    help="compute nothing, so that a model of real size takes little time and RAM",
)
parser.add_argument("card", choices=CARDS)
parser.add_argument("program")
parser.add_argument("arguments", nargs=argparse.REMAINDER)
options = parser.parse_args()
variables = environment(CARDS[options.card], has_values=not options.no_values)
os.execvpe(options.program, [options.program, *options.arguments], os.environ | variables)
