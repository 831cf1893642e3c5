"""Gives the stand-in to each Python process that has this folder on its path and loads torch."""

import sys

if any(word in " ".join(sys.orig_argv) for word in ("forkserver", "parent_death")):
    from benchmarks.harness.stand_in_device import install

    install(has_float64=False, memory_bytes=4 << 30)
