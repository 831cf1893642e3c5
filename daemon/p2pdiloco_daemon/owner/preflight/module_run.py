"""Builds a run whose members train in their own scripts, from the owner's weights file."""

import shutil
from importlib.metadata import version
from pathlib import Path

from pydantic import BaseModel, ValidationError
from rich.filesize import decimal
from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from p2pdiloco.data.paths import locate
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.models.attached import (
    FIXED_FILE,
    LAYOUT_FILE,
    ModuleLayout,
    read_module_file,
)
from p2pdiloco.spec import DataSpec, GenesisSpec, Manifest, RunSpec
from p2pdiloco.spec.files import RunFiles, listed
from p2pdiloco.spec.signed import MAX_SPEC_BYTES, canonical_bytes
from p2pdiloco.spec.toml import describe_errors
from p2pdiloco_daemon.owner.preflight.genesis_files import describe_files, write_first_states
from p2pdiloco_daemon.owner.preflight.report import GOSSIP_LACKS, Writes, writes_of
from p2pdiloco_daemon.storage.files import disk_access, write_whole
from p2pdiloco_daemon.training.learner.supervision.attached import why_not_attachable
from p2pdiloco_daemon.training.memory.estimates import DAEMON_FIXED_BYTES, daemon_bytes, disk_bytes


class ModuleReport(BaseModel):
    name: str
    task: str = "script"
    class_name: str
    num_trained_parameters: int
    num_buffer_values: int
    num_carried_tensors: int
    num_compared_tensors: int
    codec: str
    memory_bytes: int
    disk_bytes: int
    writes: Writes
    gossips: bool = False

    def lines(self) -> list[str]:
        sent = self.num_carried_tensors
        compared = self.num_compared_tensors
        memory = decimal(self.memory_bytes)
        disk = decimal(self.disk_bytes)
        gossip_lines = [f"it gossips, with {GOSSIP_LACKS}"] if self.gossips else []
        return [
            f"run {self.name}: each member's script builds and trains a {self.class_name}",
            f"parameters: {self.num_trained_parameters:,}, sent with the codec {self.codec}",
            *gossip_lines,
            f"buffers: {self.num_buffer_values:,} values, merged by their mean",
            f"fixed tensors: {sent} sent to the members, {compared} compared by digest",
            f"beside its script, a node needs about {memory} of memory and {disk} of disk",
            *self.writes.lines(),
        ]


def build_module_run(
    draft: RunSpec, base: Path, directory: Path
) -> tuple[GenesisSpec, ModuleReport]:
    """Writes the genesis states and run files. Raises UserError if the draft cannot be trained."""
    _require_script_settings(draft)
    path = locate(str(draft.model.module), base)
    if path is None:
        raise UserError(f"model.module: {draft.model.module!r:.100} is no file in {base}")
    layout, values = read_module_file(path)
    try:
        genesis = _write_states(draft, layout, values, directory)
        manifest = _write_files(layout, values, RunFiles.in_directory(directory))
        genesis = genesis.model_copy(update={"manifest": manifest})
        spec = draft.with_genesis(genesis)
    except ValidationError as error:
        raise UserError(describe_errors(error, str(path))) from error
    if len(canonical_bytes(spec)) > MAX_SPEC_BYTES:
        raise UserError(f"a run's spec has no room for the names of {len(genesis.tensors)} tensors")
    return genesis, _report(spec, layout, values)


def _require_script_settings(draft: RunSpec) -> None:
    """Raises UserError if the draft has settings that a script's run cannot honour."""
    reason = why_not_attachable(draft)
    if reason:
        raise UserError(f"no script could attach to this run: {reason}")
    if draft.task or dict(draft.data) != dict(DataSpec(source="own")):
        raise UserError(
            'with model.module each script reads its own data; [data] needs source = "own" and '
            "nothing else, and there is no task"
        )


def _write_states(
    draft: RunSpec, layout: ModuleLayout, values: dict[str, Tensor], directory: Path
) -> GenesisSpec:
    merged = {name: values[name] for name in layout.names("trained", "buffer")}
    not_finite = [name for name in merged if not values[name].isfinite().all()]
    if not_finite:
        raise UserError(f"the first weights are not finite in {not_finite[0]}")
    embeddings = [name for name in merged if layout.tensors[name].is_embedding]
    with disk_access(directory):
        return write_first_states(draft, merged, embeddings, layout.names("buffer"), directory)


def _write_files(layout: ModuleLayout, values: dict[str, Tensor], files: RunFiles) -> Manifest:
    """Writes the module's layout and fixed tensors, and returns the manifest."""
    shutil.rmtree(files.root, ignore_errors=True)  # left by an attempt that was never signed
    with disk_access(files.model):
        files.model.mkdir(parents=True)
    write_whole(files.model / LAYOUT_FILE, layout.model_dump_json().encode(), ())
    fixed = {name: values[name] for name in layout.names("fixed") if name in values}
    if fixed:
        try:
            save_file(fixed, files.model / FIXED_FILE)
        except (OSError, SafetensorError) as error:
            raise UserError(f"{files.model} cannot be written: {one_line(error)}") from error
    with disk_access(files.model):
        if layout.source:  # imported late: transformers takes seconds
            from p2pdiloco.export.attached import keep_module_origin

            keep_module_origin(layout, files)
        carried = describe_files(sorted(files.model.iterdir()), files)
    versions = {name: version(name) for name in ("p2pdiloco", "torch")}
    return Manifest(task="script", files=carried, footprint=None, versions=versions)


def _report(spec: RunSpec, layout: ModuleLayout, values: dict[str, Tensor]) -> ModuleReport:
    fixed = layout.names("fixed")
    return ModuleReport(
        name=spec.name,
        class_name=layout.class_name,
        num_trained_parameters=layout.num_values("trained"),
        num_buffer_values=layout.num_values("buffer"),
        num_carried_tensors=sum(name in values for name in fixed),
        num_compared_tensors=sum(name not in values for name in fixed),
        codec=spec.sync.mix_wire if spec.sync.gossips else spec.sync.wire,
        gossips=spec.sync.gossips,
        memory_bytes=daemon_bytes(spec) + DAEMON_FIXED_BYTES,
        disk_bytes=disk_bytes(spec) + sum(file.num_bytes for file in listed(spec)),
        writes=writes_of(spec),
    )
