"""The child process that turns a checkpoint into version 0 of the run's fragments."""

import numpy as np
from torch import Tensor

from p2pdiloco.models import classifiers
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.fragment_tensors import FragmentTensors
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.member.provision.child_calls import FIRST_STATES, FirstStatesRequest
from p2pdiloco_daemon.storage.genesis_states import genesis_path, write_genesis
from p2pdiloco_daemon.system.kernel import work_in_background
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.processes.call import serve


def write_first_states(request: FirstStatesRequest) -> list[int]:
    """Writes each fragment that matches its signed digest, and returns the indices of the others.

    A new head, or weights that are unpacked from 4 bits, may differ between machines.
    """
    spec = request.spec
    files = RunFiles(request.root)
    assert spec.genesis
    tensors = FragmentTensors(_tensors(spec, files), fragments_of(spec))
    differing = []
    for fragment, signed_digest in zip(tensors.fragments, spec.genesis.state_digests, strict=True):
        anchor = np.empty(fragment.size, np.float32)
        tensors.read(fragment.index, anchor)
        digest = write_genesis(files.base, fragment.index, anchor, spec)
        if digest != signed_digest:
            genesis_path(files.base, fragment.index).unlink()
            differing.append(fragment.index)
    return differing


def _tensors(spec: RunSpec, files: RunFiles) -> dict[str, Tensor]:
    """Loads the checkpoint as the owner did."""
    if spec.traits.classifies_images:
        config = classifiers.checkpoint_config(str(files.model))
        model = classifiers.pretrained_classifier(str(files.base), config, spec.seed)
    else:
        model = load_checkpoint(str(files.base), genesis=spec.genesis)
    return dict(model.named_buffers()) | dict(model.named_parameters())


if __name__ == "__main__":
    work_in_background()
    quiet_libraries()
    serve(FIRST_STATES, lambda request, _: write_first_states(request))
