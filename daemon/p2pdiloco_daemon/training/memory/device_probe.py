"""Finds the traits by which a learner will plan, before there is a learner.

The probe creates a context on the GPU, so a daemon runs it as a child process.
"""

from p2pdiloco.models.hardware.accelerators import row_of
from p2pdiloco.models.hardware.devices import TABLE, DeviceTraits
from p2pdiloco.models.hardware.fused_attention import probed_traits
from p2pdiloco_daemon.system.processes.call import serve
from p2pdiloco_daemon.training.memory.resources import DEVICE_PROBE, ProbeRequest


def learner_traits(request: ProbeRequest) -> DeviceTraits:
    """Returns the probed traits of a single device, or the row of the weakest of several."""
    if len(request.devices) > 1:
        return max(map(row_of, request.devices), key=TABLE.index)
    return probed_traits(request.devices[0], request.head_size)


if __name__ == "__main__":
    serve(DEVICE_PROBE, lambda request, _: learner_traits(request))
