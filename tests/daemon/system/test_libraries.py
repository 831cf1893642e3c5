"""A process that loads models downloads no kernels, whichever library asks for one, and
compiles only with a cache."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import patch

import pytest

from p2pdiloco_daemon.system import libraries

SCRIPT = """
import sys
from pathlib import Path

from p2pdiloco_daemon.system.libraries import keep_kernels_in, keep_no_kernels, quiet_libraries

keep_no_kernels()

import p2pdiloco_daemon.cli.export
import p2pdiloco_daemon.workflows.doctor.device_process
import p2pdiloco_daemon.workflows.export.generate
import p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_child
import p2pdiloco_daemon.training.learner.child.process
import p2pdiloco_daemon.owner.preflight.draft_check
import p2pdiloco_daemon.member.provision.first_states_process
import p2pdiloco_daemon.training.rl.worker.process
import p2pdiloco_daemon.training.rl.worker.assembly

assert "bitsandbytes" not in sys.modules, "its import may fetch a kernel, so that must come later"
quiet_libraries()

import kernels
from transformers.integrations import hub_kernels

for library in (kernels, hub_kernels):
    try:
        library.get_kernel("kernels-community/rwkv", version=1)
    except ImportError as error:
        print(error)

import torch
from bitsandbytes.backends.mps import ops

ops._kernel_load_failed = False  # as on macOS 26
sys.settrace(lambda frame, *_: print("Mac") if frame.f_code.co_name == "refuse" else None)
ops._get_kernel()
sys.settrace(None)

is_compiled = torch.compile(lambda x: x + torch.compiler.is_compiling(), backend="eager")
print("compiles without a cache:", is_compiled(torch.tensor(0)).item())
keep_kernels_in(Path(sys.argv[1]))
print("compiles with one:", is_compiled(torch.tensor(0)).item())
"""


@pytest.mark.slow
def test_no_kernel_is_downloaded_or_compiled_without_a_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("TORCHINDUCTOR_CACHE_DIR", raising=False)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("USE_HUB_KERNELS", "YES")
    done = subprocess.run([sys.executable, "-c", SCRIPT, tmp_path], capture_output=True, text=True)
    refusal = "p2pdiloco runs no code from the hub, such as the kernel kernels-community/rwkv"
    assert done.stdout.splitlines() == [
        refusal,
        refusal,
        "Mac",
        "compiles without a cache: 0",
        "compiles with one: 1",
    ], done.stderr


@pytest.mark.parametrize(("program", "is_found"), [("gcc", True), ("clang", True), ("ls", False)])
def test_the_kernels_of_linear_attention_are_found_only_with_a_compiler(
    program: str, is_found: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "fla.py").touch()
    (tmp_path / program).touch(0o755)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CC", raising=False)
    with patch.dict(sys.modules):
        sys.modules.pop("fla", None)
        libraries._hide_kernels_without_compiler()
        assert bool(find_spec("fla")) == is_found
