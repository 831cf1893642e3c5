"""The paths of a run's files in the directory of a node or the bootstrap peer.

    DIR/run-files/base/        the frozen checkpoint under an adapter, as on the hub;
                               without an adapter, the hub's files until the first states are built
    DIR/run-files/model/       generation settings, and tensors that are neither trained nor base
    DIR/run-files/tokenizer/   the tokenizer with its chat template, and any processor of pictures
    DIR/run-files/data/        the held-out shard and the training shards
    DIR/run-files/task/        the code and the prompts of an RL run with a task of its own
    DIR/run-files/partial/     unfinished downloads
    DIR/run-files/rows-deleted a mark that a member has deleted the owner's rows, as the run is over

The manifest lists each file with its digest. A file gets its name only once it is complete and
verified. With `data.source = "own"`, `data/` holds the member's own shards, which the manifest does
not list and the node never serves.

The module also selects files from the manifest, names the shards, and says in which order a node
reads them.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from hashlib import blake2b, sha256
from pathlib import Path

from p2pdiloco.protocol.blocks import Deck
from p2pdiloco.spec.genesis import CODE_FILE, BaseFiles, RunFile
from p2pdiloco.spec.run import RunSpec

SHARDS_AHEAD = 2
"""How many shards a node needs beyond the one that it is reading. It keeps more only if they fit.
"""

HELD_OUT_SHARD = "held-out.shard"
PICTURE_RECORD_FILE = "picture_config.json"
"""The file with a run's picture settings. It is stored beside the tokenizer, also in exports."""
_TRAINING_PREFIX = "train-"


@dataclass(frozen=True, slots=True)
class RunFiles:
    """The paths of a run's files on one peer. A `RunFile` is stored at `root / name`."""

    root: Path

    @classmethod
    def in_directory(cls, directory: Path) -> RunFiles:
        """Returns the files of the peer whose directory this is."""
        return cls(directory.absolute() / "run-files")

    @property
    def base(self) -> Path:
        return self.root / "base"

    @property
    def model(self) -> Path:
        return self.root / "model"

    @property
    def tokenizer(self) -> Path:
        return self.root / "tokenizer"

    @property
    def data(self) -> Path:
        return self.root / "data"

    @property
    def task(self) -> Path:
        return self.root / "task"

    @property
    def code(self) -> Path:
        return self.root / CODE_FILE

    @property
    def task_scratch(self) -> Path:
        """The folder in which the run's code may write."""
        return self.root.parent / "task-scratch"

    @property
    def deletion_mark(self) -> Path:
        return self.root / "rows-deleted"

    def are_rows_deleted(self) -> bool:
        """Returns whether this peer has given up the `row_files`, because the run is over."""
        return self.deletion_mark.exists()

    def partial(self, file: RunFile) -> Path:
        """Returns the path of the file's first bytes, while it is downloaded."""
        return self.root / "partial" / file.sha256

    def lacking_bytes(self, files: Iterable[RunFile]) -> int:
        """Returns how many bytes of these files are not on disk yet. Raises OSError."""
        missing = [file for file in files if not (self.root / file.name).exists()]
        begun = [path for path in map(self.partial, missing) if path.exists()]
        return sum(file.num_bytes for file in missing) - sum(path.stat().st_size for path in begun)

    def localized(self, spec: RunSpec) -> RunSpec:
        """Returns the spec with `data.tokenizer` naming this peer's copy, if the run has one.

        The plain bytes of a new model keep their name, so that a process which only encodes and
        decodes them does not have to import transformers.
        """
        may_have_more = spec.model.checkpoint or spec.data.chat_template
        has_plain_bytes = spec.data.tokenizer == "bytes" and not may_have_more
        if has_plain_bytes or not listed(spec, "tokenizer/"):
            return spec
        data = spec.data.model_copy(update={"tokenizer": str(self.tokenizer)})
        return spec.model_copy(update={"data": data})


def listed(spec: RunSpec, prefix: str = "") -> list[RunFile]:
    """Returns the manifest's files whose names begin with `prefix`, sorted by name."""
    files = spec.manifest.files if spec.manifest else ()
    matching = [file for file in files if file.name.startswith(prefix)]
    return sorted(matching, key=lambda file: file.name)


def base_files(spec: RunSpec) -> BaseFiles:
    """Returns the files of the run's frozen base. A run without an adapter has none."""
    hub = spec.manifest.hub if spec.manifest else None
    return BaseFiles(files=tuple(listed(spec, "base/")), hub=hub)


def row_files(spec: RunSpec) -> list[RunFile]:
    """Returns the manifest's files that hold the owner's rows: shards, or the prompts of RL.

    The shards of the built-in text are not among them, since that text is public.
    """
    if spec.data.source == "own":
        return []
    prompts = [file for file in listed(spec, "task/") if file.name.endswith((".jsonl", ".index"))]
    shards = [] if spec.data.source == "kjv" else listed(spec, "data/")
    return [*shards, *prompts]


def sha256_of(path: Path, on_read: Callable[[int], None] = lambda _: None) -> str:
    """Returns the digest of a file in the form that a manifest uses.

    `on_read` is called with the size in bytes of each piece that has been read.
    """
    digest = sha256()
    with path.open("rb") as file:
        while piece := file.read(1 << 20):
            digest.update(piece)
            on_read(len(piece))
    return digest.hexdigest()


def training_shards(spec: RunSpec) -> list[RunFile]:
    """Returns the training shards that the run carries, by index."""
    return listed(spec, f"data/{_TRAINING_PREFIX}")


def shard_name(index: int) -> str:
    """Returns the name of a training shard in `data/`."""
    return f"{_TRAINING_PREFIX}{index:04d}.shard"


def shards_in(folder: Path) -> list[int]:
    """Returns the indexes of the training shards that are in `folder` now, ascending."""
    found = folder.glob(f"{_TRAINING_PREFIX}{'[0-9]' * 4}.shard")
    return sorted(int(path.stem.removeprefix(_TRAINING_PREFIX)) for path in found)


def deck_of(spec: RunSpec, node_key: str) -> Deck | None:
    """Returns the order in which the members share out the data, or None if they do not.

    Each member reads in an order of its own if the data is the members' own.
    """
    epoch_tokens = spec.genesis.epoch_tokens if spec.genesis else None
    if not epoch_tokens or spec.keeps_roster:
        return None
    num_shards = len(training_shards(spec)) or 1
    read_before = spec.predecessor.blocks_read if spec.predecessor else ()
    return Deck(num_shards, epoch_tokens, first_shard(spec.seed, node_key, num_shards), read_before)


def first_shard(seed: int, node_key: str, num_shards: int) -> int:
    """Returns the index of the shard that a node reads first.

    The node continues with the next index that it holds, and wraps around after the last.
    """
    digest = blake2b(f"{seed}/{node_key}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little") % num_shards
