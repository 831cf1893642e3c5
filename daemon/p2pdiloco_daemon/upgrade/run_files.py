"""Brings the run files and the manifest of an earlier release's run into today's form.

    What an old run may lack                      What is made
    a manifest: 0.1.0, and up to 0.8.0 the        the tokenizer, the shards and the footprint
      built-in text and RL on a new model
    origin.zip, before 0.3.0                      an archive of the base's config
    the record of its conventions                 one from what its shards show
    end tokens of RL, before protocol 5           those of its tokenizer
    the memory of passes, before protocol 9       a measurement, as for a new run
    the size of an epoch                          a count of its shards
    TRL's reading of an RL script, before 0.4.0   a new description of the code

The *conventions* say how the run's chats were written, such as whether they think. The *footprint*
is the model's measured memory.

Everything else opens as it is. Today's reader knows every format of shards that was ever written.
An adapter is built from the tensors' shapes in the signed spec. A mixture of experts from before
`sync.rules = "0.5"` therefore keeps its doubled rank, its adapted routers and its scale.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch
from pydantic import BaseModel
from transformers import GenerationConfig, PreTrainedModel, PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import Thinking, defaults_in
from p2pdiloco.data.chat.row_defaults import (
    around_question,
    is_nearly_all,
    thinking_on,
    without_think_block,
)
from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.held_out import HELD_OUT_MAX
from p2pdiloco.data.sharding.row_formats import RowFormat, pack
from p2pdiloco.data.sharding.samples import decoded, examples_in, sample_of
from p2pdiloco.data.sharding.shards import Shard, write_shards
from p2pdiloco.data.tokenizing.tokenizer import (
    auto_tokenizer,
    byte_tokenizer,
    load_tokenizer,
    save_tokenizer,
)
from p2pdiloco.errors import StoreError, UserError, one_line
from p2pdiloco.export.conventions import (
    CONVENTIONS_FILE,
    OWN_CONVENTIONS_FILE,
    ChatConventions,
    learnt_special_tokens,
)
from p2pdiloco.export.origin import ARCHIVE_FILE, keep_origin
from p2pdiloco.export.plain_chats import prompt_suffix_of
from p2pdiloco.learn.text import open_tokenizer, read_text, split_text
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.presets import build_as_checkpoint, build_model
from p2pdiloco.models.skeleton import load_skeleton
from p2pdiloco.rollout.prompting import end_tokens_of
from p2pdiloco.spec import (
    AdapterSpec,
    DataSpec,
    Footprint,
    GenesisSpec,
    ModelSpec,
    RlSpec,
    RunSpec,
    SyncSpec,
)
from p2pdiloco.spec.files import HELD_OUT_SHARD, RunFiles, sha256_of, shard_name, shards_in
from p2pdiloco.spec.task import task_traits
from p2pdiloco_daemon.owner.preflight.genesis_files import describe_files
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.language_model import FootprintProbe, LanguageModel
from p2pdiloco_daemon.owner.preflight.workloads.rl_code import inspect_code
from p2pdiloco_daemon.training.code_facts import Contents
from p2pdiloco_daemon.training.rl.user_code.contents import CONTENTS_FILE
from p2pdiloco_daemon.training.rl.user_code.task import limited
from p2pdiloco_daemon.upgrade.old_spec import OldSpec, Values, todays_form

_RETIRED_KEYS = ("has_default_system", "needs_fallback_engine")
"""These keys of a manifest only kept older nodes out."""

_TASKS_WITHOUT_TOKENS = ("rl", "script", "vision")
"""The tasks whose runs have no shards of tokens."""


@contextmanager
def in_todays_form(old: OldSpec, stored: RunFiles) -> Iterator[tuple[RunSpec, RunFiles]]:
    """Yields the run's spec and its files, of which those that need no change are links."""
    with TemporaryDirectory(prefix="p2pdiloco-") as folder:
        files = RunFiles.in_directory(Path(folder))
        files.root.mkdir()
        values = upgrade_run_files(old.values, stored.root, files.root, for_training=False)
        _link_missing(stored.root, files.root)
        yield todays_form(values), files


def upgrade_run_files(
    values: Values, old_files: Path, new_files: Path, *, for_training: bool
) -> Values:
    """Returns the values of an old signed spec with a manifest of today's form.

    `old_files` is the old directory's folder of run files, which may be missing and is never
    changed. The files that are new or differ are written to the empty folder `new_files`. Among
    them may be the private record of a peer's own data, which the manifest does not list.

    Without `for_training`, only what an export needs is made, and any member's files will do. With
    it, the files must be the owner's. Raises UserError if a tokenizer or a text cannot be read.
    """
    values = deepcopy(values)
    old = RunFiles(old_files)
    new = RunFiles(new_files)
    if values["genesis"].get("manifest"):
        _complete_files(values, old, new, for_training)
    else:
        _make_files(values, old, new, for_training)
    manifest = values["genesis"]["manifest"]
    private = new.root / OWN_CONVENTIONS_FILE
    paths = [path for path in sorted(new.root.rglob("*")) if path.is_file() and path != private]
    entries = {file["name"]: file for file in manifest["files"]}
    entries |= {file.name: file.model_dump() for file in describe_files(paths, new)}
    manifest["files"] = list(entries.values())
    return values


def _link_missing(source: Path, target: Path) -> None:
    for path in source.glob("*"):
        link = target / path.name
        if link.is_dir():
            _link_missing(path, link)
        elif not link.exists():
            link.symlink_to(path)


def _known[Table: BaseModel](table_class: type[Table], table: Values) -> Table:
    """Validates a table of an old spec without the keys that have been retired since."""
    fields = table_class.model_fields
    return table_class.model_validate_json(
        json.dumps({key: value for key, value in table.items() if key in fields})
    )


def _draft_of(values: Values) -> RunSpec:
    """Returns a draft with the tables on which the model's memory and the task's code depend."""
    return RunSpec(
        name=values["name"],
        model=_known(ModelSpec, values["model"]),
        adapter=_known(AdapterSpec, values["adapter"]) if values.get("adapter") else None,
        data=DataSpec(sequence_length=values["data"]["sequence_length"]),
        sync=SyncSpec(num_fragments=1),
        rl=_known(RlSpec, values["rl"]) if values.get("rl") else None,
    )


def _probe_of(values: Values, old: RunFiles) -> FootprintProbe:
    """Returns a probe of the run's model. The values of its weights do not matter for memory."""
    draft = _draft_of(values)
    genesis = _known(GenesisSpec, values["genesis"])
    model: torch.nn.Module
    if draft.adapter:
        model = load_skeleton(str(old.base), lambda _: None, genesis)
        trained = {tensor.name: tensor.shape for tensor in genesis.tensors}
        add_adapter(model, draft.adapter, draft.seed, trained=trained)
    elif genesis.config:
        model = build_as_checkpoint(genesis.config, draft.seed, genesis.tensor_names)
    else:
        model = build_model(draft.model, draft.seed, draft.data.sequence_length)
    assert isinstance(model, PreTrainedModel)
    footprint = genesis.manifest.footprint
    is_4bit = footprint is not None and footprint.base_is_4bit
    return FootprintProbe(Inputs(draft, Path()), LanguageModel(), model, is_4bit, genesis)


# ---------------------------------------------------------------- a run with a manifest


def _complete_files(values: Values, old: RunFiles, new: RunFiles, for_training: bool) -> None:
    """Adds what the manifest lacks to `values`, and writes the missing files."""
    genesis = values["genesis"]
    manifest = genesis["manifest"]
    names = {file["name"] for file in manifest["files"]}
    is_rl = bool(values.get("rl"))
    task = "rl" if is_rl else manifest["task"]
    is_own = values["data"]["source"] == "own"
    for key in _RETIRED_KEYS:
        manifest.pop(key, None)

    has_base = "base/config.json" in names and (old.base / "config.json").exists()
    if has_base and f"model/{ARCHIVE_FILE}" not in names:
        keep_origin(str(old.base), new, None, warn=lambda _: None)

    has_record = CONVENTIONS_FILE in names or (old.root / OWN_CONVENTIONS_FILE).exists()
    if task not in _TASKS_WITHOUT_TOKENS and not has_record:
        _record_conventions(values, old, new)

    if manifest.get("end_tokens") is None:
        needs_ends = for_training and is_rl
        manifest["end_tokens"] = _end_tokens(old) if needs_ends else []

    if not for_training:
        return
    if is_rl and values["rl"].get("code"):
        _describe_code_again(values, old, new)
    if task in _TASKS_WITHOUT_TOKENS:
        return
    if not manifest["footprint"].get("passes"):
        footprint = _known(Footprint, manifest["footprint"])
        completed = _probe_of(values, old).completed(footprint, task)
        manifest["footprint"] = completed.model_dump(mode="json")
    if not is_own and not genesis.get("epoch_tokens"):
        shards = (Shard(old.data / shard_name(index)) for index in shards_in(old.data))
        genesis["epoch_tokens"] = sum(row.num_targets for shard in shards for row in shard) or None


def _end_tokens(files: RunFiles) -> list[int]:
    has_settings = (files.model / "generation_config.json").exists()
    settings = GenerationConfig.from_pretrained(files.model) if has_settings else None
    return list(end_tokens_of(load_tokenizer(str(files.tokenizer)), settings))


def _describe_code_again(values: Values, old: RunFiles, new: RunFiles) -> None:
    """Inspects the run's RL code anew for its rewards and tools, and records them.

    This is needed only if the old release found them by their names, and not as TRL reads a script.
    """
    recorded = json.loads((old.task / CONTENTS_FILE).read_bytes())
    if recorded.get("follows_script"):
        return
    draft = _draft_of(values)
    assert draft.rl
    found = inspect_code(limited(draft.rl, old, sha256_of(old.code)), Inputs(draft, Path()))
    offered = found.model_dump(include={"rewards", "has_environment", "tools"})
    contents = Contents.model_validate(recorded | offered)
    new.task.mkdir()
    (new.task / CONTENTS_FILE).write_text(contents.model_dump_json(), encoding="utf-8")


def _record_conventions(values: Values, old: RunFiles, new: RunFiles) -> None:
    """Writes the conventions that this peer's shards show, if it has any that are whole."""
    traits = task_traits(values["genesis"]["manifest"]["task"])
    examples: Sequence[Example] = ()
    with suppress(StoreError):  # The weights do not depend on the shards.
        examples = examples_in(old.data)
    if not (examples and old.tokenizer.is_dir()):
        return
    if traits.num_sequences > 1:
        examples = [example.sequences(traits.num_sequences)[0] for example in examples]
    has_rows = traits.packs_documents and bool(values["data"].get("prompt_column"))
    conventions = _shown_conventions(
        examples, load_tokenizer(str(old.tokenizer)), has_rows=has_rows
    )
    conventions.write(new, is_private=values["data"]["source"] == "own")


def _shown_conventions(
    examples: Sequence[Example], tokenizer: PreTrainedTokenizerBase, *, has_rows: bool
) -> ChatConventions:
    """Returns the conventions that examples show by themselves."""
    thinking = None
    if tokenizer.chat_template:
        chats = list(decoded([each.tokens for each in sample_of(examples)], tokenizer))
        thinking = _thinking_shown_by(chats, tokenizer)
    return ChatConventions(
        special_tokens=learnt_special_tokens(examples, tokenizer),
        thinking=None if thinking == defaults_in(tokenizer).thinking else thinking,
        row_opening=prompt_suffix_of(examples, tokenizer) if has_rows else None,
    )


def _thinking_shown_by(chats: Sequence[str], tokenizer: PreTrainedTokenizerBase) -> Thinking | None:
    """Infers the setting for thinking from chats that a release before 0.8.0 has rendered.

    Each setting puts its own *opening* between a question and its answer, such as an empty think
    block. Of the openings that occur about as often as the commonest, the longest decides. The
    result is None if the chats give no evidence, for example because they are documents.
    """
    usual_start, _ = around_question(tokenizer, Thinking())
    by_opening: dict[str, Thinking] = {}
    for thinking in (Thinking(), without_think_block(tokenizer), thinking_on(tokenizer)):
        start, opening = around_question(tokenizer, thinking)
        if opening and start == usual_start:  # Those releases rendered chats without any switch.
            by_opening.setdefault(opening, thinking)
    counts = {opening: sum(opening in chat for chat in chats) for opening in by_opening}
    most = max(counts.values(), default=0)
    common = [opening for opening, count in counts.items() if most and is_nearly_all(count, most)]
    return by_opening[max(common, key=len)] if common else None


# ---------------------------------------------------------------- a run without a manifest


def _make_files(values: Values, old: RunFiles, new: RunFiles, for_training: bool) -> None:
    """Writes the files that each node of the run found by itself, and adds the manifest."""
    data = values["data"]
    genesis = values["genesis"]
    is_rl = bool(values.get("rl"))
    name = data["tokenizer"]
    # These runs split text as AutoTokenizer does, and "bytes" also held for a checkpoint.
    tokenizer = byte_tokenizer() if name == "bytes" else auto_tokenizer(name)
    save_tokenizer(tokenizer, new.tokenizer)
    manifest = genesis["manifest"] = {
        "task": "rl" if is_rl else "text",
        "files": [],
        "footprint": None,
        "versions": {each: version(each) for each in ("p2pdiloco", "transformers", "peft")},
        "end_tokens": list(end_tokens_of(tokenizer, None)) if is_rl else [],
    }
    if not is_rl and for_training:
        num_targets = _write_text(data, tokenizer, new)
        # The run's end may be counted in the epochs that were signed.
        genesis["epoch_tokens"] = genesis.get("epoch_tokens") or num_targets
    elif not is_rl and data["source"] == "kjv":
        _write_held_out(data, tokenizer, new)  # The export's card states the loss on it.
    if for_training:
        manifest["footprint"] = _measure_footprint(values, old)


def _write_text(data: Values, tokenizer: PreTrainedTokenizerBase, new: RunFiles) -> int:
    """Writes all shards, and returns the number of targets in an epoch."""
    training, held_out = _parts_of(data)
    length = data["sequence_length"]
    written = write_shards(training, "text", tokenizer, length, new.data, validation=held_out)
    return written.num_targets


def _write_held_out(data: Values, tokenizer: PreTrainedTokenizerBase, new: RunFiles) -> None:
    form = RowFormat(width=4, has_mask=False)
    _, held_out = _parts_of(data)
    rows = list(pack(held_out, tokenizer, data["sequence_length"], form.width))
    step = -(-len(rows) // HELD_OUT_MAX)  # This rounds up, so at most HELD_OUT_MAX rows are kept.
    new.data.mkdir()
    Shard.write(new.data / HELD_OUT_SHARD, form.header, rows[::step])


def _parts_of(data: Values) -> tuple[Iterator[Example], Iterator[Example]]:
    """Returns the parts of the text that the run has trained on, and those that it held out."""
    text = split_text(_read_source(data), open_tokenizer(DataSpec(tokenizer=data["tokenizer"])))

    def example(part: range) -> Example:
        tokens = text.tokens[part.start : part.stop].astype(np.int64)
        return Example(tokens, np.ones(len(tokens), np.bool_))

    return map(example, text.training), map(example, text.held_out)


def _read_source(data: Values) -> bytes:
    """Returns the very bytes that the run's nodes read, since they decide what was held out."""
    if data["source"] == "kjv":
        return read_text(DataSpec())
    if data["source"] == "datasets":
        return _read_dataset(data)
    files: list[Path] = []
    for name in data["paths"]:
        path = Path(name).expanduser()
        if path.is_dir():
            files += sorted(each for each in path.rglob("*") if each.is_file())
        else:
            files.append(path)
    try:
        return b"\n".join(path.read_bytes() for path in files)
    except OSError as error:
        raise UserError(
            f"the run's text {error.filename} cannot be read ({error.strerror}), and is needed "
            "once more, to be sent to the members; put it back, or start from the folder in which "
            "the run's nodes were started"
        ) from error


def _read_dataset(data: Values) -> bytes:
    import datasets  # imported late: it takes seconds

    try:
        rows = datasets.load_dataset(
            data["dataset"], data.get("dataset_config"), split=data["split"]
        )
        column = rows[data["text_column"]]
    except (OSError, ValueError, KeyError) as error:
        raise UserError(
            f"the run's dataset {data['dataset']!r} is needed once more, to be sent to the "
            f"members, and cannot be loaded: {one_line(error)}"
        ) from error
    return "\n\n".join(map(str, column)).encode()


def _measure_footprint(values: Values, old: RunFiles) -> Values:
    """Measures a model whose run has no manifest yet."""
    probe = _probe_of(values, old)
    draft = probe.inputs.draft
    length = draft.data.sequence_length
    # A window of text has one token more than it has targets.
    example_tokens_max = length if draft.rl else length + 1
    return probe.measure(draft.task_name, example_tokens_max).model_dump(mode="json")
