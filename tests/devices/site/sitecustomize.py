"""Gives the stand-in to each Python process that has this folder on its path and loads torch."""

import os
import sys

is_child = any(word in " ".join(sys.orig_argv) for word in ("forkserver", "parent_death"))
if is_child or "STAND_IN_BYTES" in os.environ:
    from benchmarks.harness.stand_in_device import imitating, install
    from p2pdiloco.models.hardware import devices

    install(has_float64=False, memory_bytes=int(os.environ.get("STAND_IN_BYTES", 4 << 30)))
    if row := os.environ.get("STAND_IN_ROW"):
        (for_the_process := imitating(getattr(devices, row))).__enter__()
