"""Writes a run's genesis states and lists its files, without importing any model code."""

import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import numpy as np
from torch import Tensor

from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.optim.seeded_adapter import seeded_anchor
from p2pdiloco.spec import GenesisSpec, Manifest, RunFile, RunSpec, TensorLayout
from p2pdiloco.spec.files import RunFiles, sha256_of
from p2pdiloco_daemon.storage.genesis_states import write_genesis
from p2pdiloco_daemon.system.progress import progress_bar


def write_first_states(
    draft: RunSpec,
    state: Mapping[str, Tensor],
    embeddings: Collection[str],
    buffers: Collection[str],
    directory: Path,
) -> GenesisSpec:
    """Writes version 0 of each fragment. `embeddings` and `buffers` name tensors of `state`.

    An untrained adapter gets the values that members derive from the seed, not those in `state`.
    The manifest of the result is empty, since the run's files are written afterwards.
    """
    shapes = {name: tuple(tensor.shape) for name, tensor in state.items()}
    digests = []
    for fragment in plan_fragments(shapes, draft.sync.num_fragments, embeddings, buffers):
        anchor = seeded_anchor(draft, fragment)
        if anchor is None:
            tensors = [state[slot.name].detach().numpy() for slot in fragment.slots]
            anchor = np.concatenate(tensors, axis=None)
        digest = write_genesis(directory, fragment.index, anchor, draft)
        digests.append(digest)
    return GenesisSpec(
        num_parameters=sum(tensor.numel() for tensor in state.values()),
        tensors=tuple(
            TensorLayout(name=n, shape=shape, is_embedding=n in embeddings, is_buffer=n in buffers)
            for n, shape in shapes.items()
        ),
        state_digests=tuple(digests),
        manifest=Manifest(task=draft.task_name),
    )


def describe_files(paths: Sequence[Path], files: RunFiles) -> tuple[RunFile, ...]:
    """Flushes the files to disk, and returns their entries for the manifest."""
    sizes = [path.stat().st_size for path in paths]
    entries = []
    done_bytes = 0
    with progress_bar("reading the run's files") as progress:

        def count(num_bytes: int) -> None:
            nonlocal done_bytes
            done_bytes += num_bytes
            progress(done_bytes, sum(sizes))

        for path, size in zip(paths, sizes, strict=True):
            if not path.is_symlink():
                with path.open("rb") as file:
                    os.fsync(file.fileno())  # what is signed must survive a power cut
            name = path.relative_to(files.root).as_posix()
            entries.append(RunFile(name=name, num_bytes=size, sha256=sha256_of(path, count)))
    return tuple(entries)
