"""The child that scores one model. Its arguments are the first peer's directory and its priority,
"low" or "normal". Its input is a file of all anchors, and its last line of output a JSON list of
the loss in nats per token and the accuracy, if any."""

import json
import math
import sys
from pathlib import Path

from p2pdiloco_daemon.system.processes.background import work_in_background


def score(directory: Path) -> tuple[float, float | None] | None:
    """Returns None if the run's task has no score."""
    # imported late: this takes seconds, which should be spent at low priority too
    import numpy as np

    from p2pdiloco.models.run_model import set_weights
    from p2pdiloco.optim.fragments import fragments_of
    from p2pdiloco.spec.files import RunFiles
    from p2pdiloco.tasks import open_task
    from p2pdiloco_daemon.first_peer.best_model import split_anchors
    from p2pdiloco_daemon.preflight.signing import read_signed_spec
    from p2pdiloco_daemon.system.libraries import quiet_libraries

    quiet_libraries()
    signed = read_signed_spec(directory)
    assert signed, "the first peer is running"
    task = open_task(signed.spec, RunFiles.in_directory(directory))
    model, values = task.model(), np.memmap(sys.stdin.buffer, np.float32, "r")
    sizes = [fragment.size for fragment in fragments_of(signed.spec)]
    set_weights(model, task.spec, split_anchors(values, sizes))
    found = task.score(model)
    if found is None:
        return None
    return found.nats_per_token, None if math.isnan(found.accuracy) else found.accuracy


if __name__ == "__main__":
    if sys.argv[2] == "low":
        work_in_background()
    sys.stdout.write(f"\n{json.dumps(score(Path(sys.argv[1])))}\n")
