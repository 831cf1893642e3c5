"""A process that loads models downloads no kernels, whichever library asks for one."""

import subprocess
import sys

import pytest

SCRIPT = """
import sys

import p2pdiloco_daemon.cli.export
import p2pdiloco_daemon.doctor.device_process
import p2pdiloco_daemon.export.generate
import p2pdiloco_daemon.first_peer.scoring
import p2pdiloco_daemon.learner.process
import p2pdiloco_daemon.preflight.trial
import p2pdiloco_daemon.provision.first_states_process
import p2pdiloco_daemon.rl.worker.process
from p2pdiloco_daemon.system.libraries import quiet_libraries

assert "bitsandbytes" not in sys.modules, "its import may fetch a kernel, so that must come later"
quiet_libraries()

import kernels
from transformers.integrations import hub_kernels

for library in (kernels, hub_kernels):
    try:
        library.get_kernel("kernels-community/rwkv", version=1)
    except ImportError as error:
        print(error)
"""


@pytest.mark.slow
def test_a_kernel_from_the_hub_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("USE_HUB_KERNELS", "YES")
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True)
    refusal = "p2pdiloco runs no code from the hub, such as the kernel kernels-community/rwkv"
    assert done.stdout.splitlines() == [refusal, refusal], done.stderr
