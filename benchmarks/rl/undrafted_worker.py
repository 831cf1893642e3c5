"""A rollout worker without speculative drafts, for `benchmarks.rl.timed_node`."""

import runpy

from p2pdiloco.rollout import suffix

if __name__ == "__main__":
    vars(suffix)["SuffixDrafter"] = lambda: None
    runpy.run_module("p2pdiloco_daemon.rl.worker.process", run_name="__main__")
