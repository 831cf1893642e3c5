"""A run that was never published, for one process of a node alone."""

from pathlib import Path

import torch

from p2pdiloco.data.sharding.row_formats import RowFormat
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.learn.text import read_text
from p2pdiloco.models.presets import build_model, embedding_names, num_parameters, parameter_shapes
from p2pdiloco.spec import GenesisSpec, Manifest, RunSpec, TensorLayout
from p2pdiloco.spec.files import HELD_OUT_SHARD, RunFiles, shard_name

NUM_HELD_OUT = 16


def made_up_spec(draft: RunSpec) -> RunSpec:
    """With its tensors, and with digests that nobody looks at."""
    return with_layout_of(build_model(draft.model, draft.seed, draft.data.sequence_length), draft)


def with_layout_of(model: torch.nn.Module, draft: RunSpec) -> RunSpec:
    """`made_up_spec` for a model that is already built."""
    embeddings = embedding_names(model)
    tensors = tuple(
        TensorLayout(name=name, shape=shape, is_embedding=name in embeddings)
        for name, shape in parameter_shapes(model).items()
    )
    genesis = GenesisSpec(
        num_parameters=num_parameters(model),
        tensors=tensors,
        state_digests=("0" * 64,) * draft.sync.num_fragments,
        manifest=Manifest(task=draft.task_name),
    )
    return draft.with_genesis(genesis)


def write_text_shards(spec: RunSpec, directory: Path) -> None:
    """Gives a node's directory shards of the text's bytes, unless it has data or needs none."""
    folder = RunFiles.in_directory(directory).data
    if spec.task_name != "text" or folder.exists():
        return
    text = read_text(spec.data)
    length = spec.data.sequence_length
    rows = [text[start : start + length + 1] for start in range(0, len(text) - length, length)]
    header = RowFormat(width=1, has_mask=False).header
    folder.mkdir(parents=True)
    Shard.write(folder / HELD_OUT_SHARD, header, rows[-NUM_HELD_OUT:])
    Shard.write(folder / shard_name(0), header, rows[:-NUM_HELD_OUT])
