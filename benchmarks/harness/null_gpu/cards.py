"""The cards that the null GPU imitates, and the variables that give one to a process."""

import fcntl
import hashlib
import math
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import astuple, dataclass
from importlib.metadata import distribution
from pathlib import Path
from tempfile import NamedTemporaryFile, TemporaryDirectory

DRIVER = "libcuda.so.1"
_NVML = "libnvidia-ml.so.1"
_HERE = Path(__file__).parent
_ROOT = _HERE.parents[2]


@dataclass(frozen=True, slots=True)
class Card:
    """A card, in the order in which `library.cpp` reads it."""

    major: int
    minor: int
    num_multiprocessors: int
    shared_bytes_max: int
    """The shared memory of a block of threads, by which torch chooses among kernels."""
    total_bytes: int
    free_bytes: int
    """What a desktop and CUDA's contexts leave. A context takes nothing more here."""


CARDS = {
    "2060": Card(7, 5, 30, 64 << 10, 6144 << 20, 5000 << 20),
    "4060": Card(8, 9, 24, 99 << 10, 8188 << 20, 7096 << 20),
    "3090": Card(8, 6, 82, 99 << 10, 24576 << 20, 23245 << 20),
}
"""GeForce RTX cards. The 2060 has neither bf16 nor FlashAttention."""


@dataclass(frozen=True, slots=True)
class SharedCard:
    """A card whose memory several processes share. Otherwise each process has all of it.

    Each of them locks a file in the folder, whose size is the memory that it holds.
    """

    card: Card
    folder: Path

    def __post_init__(self) -> None:
        self.folder.mkdir(exist_ok=True)

    def environment(self) -> dict[str, str]:
        return environment(self.card) | {"NULL_GPU_USERS": str(self.folder)}

    def used_bytes(self, pid: int | None = None) -> int:
        """Returns the memory that one process holds, or all of them."""
        return sum(map(_held_bytes, self.folder.glob(f"{pid}-*" if pid else "*")))

    def users(self) -> list[int]:
        """Returns the processes that hold memory."""
        files = filter(_held_bytes, self.folder.glob("*-*"))
        return sorted({int(file.name.partition("-")[0]) for file in files})

    @contextmanager
    def taken(self, num_bytes: int) -> Iterator[None]:
        """Holds memory during the block, as another program would."""
        with NamedTemporaryFile(dir=self.folder) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.truncate(num_bytes)
            yield


def environment(
    card: Card, *, has_values: bool = True, numel_max: float = math.inf
) -> dict[str, str]:
    """Returns the variables that put a new process and its children on the card.

    `values.install` explains `numel_max`.
    """
    folder = _built_library()
    return {
        "NULL_GPU_CARD": " ".join(map(str, astuple(card))),
        "NULL_GPU_VALUES": str(numel_max) if has_values else "",
        "LD_PRELOAD": str(folder / DRIVER),
        "LD_LIBRARY_PATH": _before("LD_LIBRARY_PATH", folder),
        "PATH": _before("PATH", Path(sys.executable).parent),
        "PYTHONPATH": _before("PYTHONPATH", _HERE / "site", _ROOT),
        "TORCHDYNAMO_DISABLE": "1",  # Compiled kernels would get no values.
    }


def _before(variable: str, *folders: Path) -> str:
    return os.pathsep.join(filter(None, [*map(str, folders), os.environ.get(variable)]))


def _held_bytes(path: Path) -> int:
    with path.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return path.stat().st_size
    return 0


def _built_library() -> Path:
    """Compiles the library unless that has been done, and returns its folder."""
    source = _HERE / "library.cpp"
    runtime = distribution("nvidia-cuda-runtime")
    digest = hashlib.sha256(source.read_bytes() + runtime.version.encode()).hexdigest()
    folder = _ROOT / "_build" / "null_gpu" / digest[:16]
    if (folder / DRIVER).exists():
        return folder
    folder.mkdir(parents=True, exist_ok=True)
    [header] = (each for each in runtime.files or () if each.name == "cuda_runtime_api.h")
    command = [os.environ.get("CXX", "c++"), "-std=c++17", "-O1", "-Wall", "-shared", "-fPIC"]
    command += ["-isystem", str(Path(header.locate()).parent), str(source), "-ldl"]
    command += [f"-Wl,-soname,{DRIVER}", "-Wl,-Bsymbolic"]
    with TemporaryDirectory(dir=folder) as scratch:  # Another process may be building it too.
        subprocess.run([*command, "-o", Path(scratch, DRIVER)], check=True)
        Path(scratch, _NVML).symlink_to(DRIVER)
        for name in (_NVML, DRIVER):
            Path(scratch, name).replace(folder / name)
    return folder
