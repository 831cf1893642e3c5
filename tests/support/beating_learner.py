"""The learner process, with a heartbeat that is always due, as on a very slow machine."""

import runpy
import sys

from p2pdiloco_daemon.training.learner.child import heartbeat

if __name__ == "__main__":
    heartbeat.HEARTBEAT_S = 0.0
    sys.modules.pop(module := "p2pdiloco_daemon.training.learner.child.process", None)
    runpy.run_module(module, run_name="__main__", alter_sys=True)
