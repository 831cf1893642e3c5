"""The files, specs, trainers and scores of `benchmarks.convergence.own_data`."""

import copy
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import transformers

from benchmarks.convergence.own_data_cells import EPOCHS, File
from benchmarks.convergence.own_data_rows import Rows, examples_of, write_base
from benchmarks.convergence.small_llama_loop import SmallLlamaLoop
from benchmarks.harness.unsigned_run import with_layout_of
from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.data.sharding.stream import ShardStream
from p2pdiloco.learn.exact_match import loss_and_matches
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.planning.scaling import rate_factor
from p2pdiloco.protocol.learning.steering import decay_at
from p2pdiloco.protocol.signed.orders import DataSize
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import DataSpec, RunSpec
from p2pdiloco.spec.files import HELD_OUT_SHARD, RunFiles, shard_name
from p2pdiloco_daemon.member.provision.tokenize_process import update_shards
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.owner.drafting.run_draft import draft_run

SEQUENCE_LENGTH = 512
POOLED_BATCH_SIZE = 8
"""The batch that a member with these times chooses when it is alone."""
ROWS_FILE = "rows.jsonl"


class OwnDataJob:
    """Reads the data sets in `data`, keeps the base in `base`, and writes shards into `work`."""

    def __init__(self, data: Path, base: Path, work: Path) -> None:
        self._rows = Rows(data)
        self._base_folder = base
        self._work = work
        if not (base / "model.safetensors").exists():
            write_base(self._rows.of_base, base)
        self._base = transformers.AutoModelForCausalLM.from_pretrained(base)
        self._tokenizer = transformers.AutoTokenizer.from_pretrained(base)

    def spec(self, files: Sequence[File], settings: Mapping[str, Any]) -> RunSpec:
        """Returns what `train --own-data` drafts for the first file, with an end for all files."""
        tokens = sum(self.size_of(file).tokens for file in files)
        options = DraftOptions(
            model=str(self._base_folder),
            adapter="lora",
            task="chat",
            data=(str(self._prepared(files[0]).root / ROWS_FILE),),
            own_data=True,
            end_tokens=EPOCHS * tokens,
            settings=settings,
        )
        draft, _ = draft_run(options, self._work / "run.toml")
        spec = with_defaults(draft)
        return with_layout_of(self._adapted(spec), spec)

    def trainer(self, spec: RunSpec, name: str, *files: File) -> InnerLoop:
        stream = ShardStream(self._prepared(*files).data, 1, spec.seed, name)
        return SmallLlamaLoop(self._adapted(spec), stream, spec.inner, fragments_of(spec))

    def pooled(self, files: Sequence[File], settings: Mapping[str, Any]) -> dict[str, Any]:
        """Trains one machine on all files, and returns its scores."""
        spec = self.spec(files, settings)
        trainer = self.trainer(spec, "one", *files)
        num_updates = round(EPOCHS * len(self.examples(*files)) / POOLED_BATCH_SIZE)
        peak = rate_factor(POOLED_BATCH_SIZE / spec.inner.batch_size, members=1)
        for update in range(num_updates):
            trainer.steer(peak * decay_at(update, num_updates), POOLED_BATCH_SIZE)
            trainer.step()
        return self.scores(trainer, files)

    def scores(self, trainer: InnerLoop, files: Sequence[File]) -> dict[str, Any]:
        """Returns each member's loss and its exact answers in per cent, on its test rows."""
        tests = [examples_of(self._rows.to_test(file), self._tokenizer) for file in files]
        scores = [_score(trainer, examples) for examples in tests]
        return {
            "loss": [round(loss, 3) for loss, _ in scores],
            "right": [round(100 * share, 1) for _, share in scores],
        }

    def held_out_loss(self, trainer: InnerLoop, file: File) -> float:
        """Returns the loss by which the file's member checks unwitnessed work."""
        loss, _ = _score(trainer, _read(self._prepared(file).data / HELD_OUT_SHARD))
        return loss

    def size_of(self, file: File) -> DataSize:
        examples = self.examples(file)
        return DataSize(len(examples), sum(each.num_targets for each in examples))

    def examples(self, *files: File) -> list[Example]:
        """Returns the examples on which a machine with these files trains."""
        return _read(self._prepared(*files).data / shard_name(0))

    def _prepared(self, *files: File) -> RunFiles:
        """Joins the files, and tokenizes them as `join --data` does."""
        name = "-".join(str(field) for file in files for field in file)
        prepared = RunFiles(self._work / name)
        if prepared.root.exists():
            return prepared
        prepared.root.mkdir()
        path = prepared.root / ROWS_FILE
        rows = [row for file in files for row in self._rows.to_train(file)]
        path.write_text("".join(json.dumps(row._asdict()) + "\n" for row in rows))
        data = DataSpec(
            source="own",
            paths=(str(path),),
            tokenizer=str(self._base_folder),
            sequence_length=SEQUENCE_LENGTH,
        )
        update_shards(data, "chat", prepared, lambda *_: None)
        return prepared

    def _adapted(self, spec: RunSpec) -> transformers.PreTrainedModel:
        assert spec.adapter
        model: transformers.PreTrainedModel = copy.deepcopy(self._base)
        add_adapter(model, spec.adapter, spec.seed)
        return model


def _read(path: Path) -> list[Example]:
    shard = Shard(path)
    return [shard[index] for index in range(len(shard))]


def _score(trainer: InnerLoop, examples: list[Example]) -> tuple[float, float]:
    """Returns the loss per target, and the share of exact answers."""
    graded = loss_and_matches(trainer.model, examples, SEQUENCE_LENGTH)
    nats = sum(each.loss.loss * each.loss.weight for each in graded)
    loss = nats / sum(each.num_targets for each in examples)
    return loss, sum(each.is_match for each in graded) / len(graded)
