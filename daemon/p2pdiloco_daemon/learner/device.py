"""Which devices a learner trains on."""

import re
import sys
from collections import Counter

import torch

from p2pdiloco.errors import UserError

RANKS_MAX = 64
"""More than any machine has GPUs. Each rank is a process with its own copy of torch's state."""


def choose_device(wanted: str) -> str:
    """A torch device name; `auto` is the fastest there is. UserError if this machine lacks it."""
    available = available_devices()
    if wanted == "auto":
        return available[-1] if "cuda" not in available else "cuda"
    if wanted not in available:
        raise UserError(
            f"--device {wanted} cannot be used; this machine has: {', '.join(available)}"
        )
    return wanted


def choose_devices(wanted: str, num_gpus: int) -> tuple[str, ...]:
    """The device of each rank, for the value of `--devices`. UserError says what is wrong."""
    try:
        devices = _named_devices(wanted.lower(), num_gpus)
        _require_one_learner(devices, num_gpus)
    except ValueError as error:
        raise UserError(f"--devices {wanted.strip()!r:.80}: {error}") from None
    return devices


def _named_devices(wanted: str, num_gpus: int) -> tuple[str, ...]:
    words = re.sub(r"\s*:\s*", ":", wanted).replace(",", " ").split()
    if not words or len(words) > RANKS_MAX:
        raise ValueError(f"expected 1 to {RANKS_MAX} devices, such as cuda:0,cuda:1")
    if words == ["all"]:
        return _first_gpus(max(1, num_gpus), num_gpus)
    if "," not in wanted and re.fullmatch("[0-9]{1,4}", count := " ".join(words)):
        if int(count) == 0 or (int(count) == 1 and num_gpus > 1):
            raise ValueError(f"this may be a count or an index; for that GPU write cuda:{count}")
        return _first_gpus(int(count), num_gpus)
    return tuple(map(_device_name, words))


def _first_gpus(count: int, num_gpus: int) -> tuple[str, ...]:
    if count > num_gpus:
        raise ValueError(_gpus_here(num_gpus))
    return tuple(f"cuda:{index}" for index in range(count))


def _device_name(word: str) -> str:
    if index := re.fullmatch("cuda|(?:cuda:)?([0-9]{1,4})", word):
        return f"cuda:{int(index[1] or 0)}"
    if word.partition(":")[0] == "mps":
        raise ValueError("torch.distributed does not support mps; use --device mps")
    if word != "cpu":
        raise ValueError(f"{word!r:.40} is no device; expected cuda:0,cuda:1, a count, all or cpu")
    return word


def _require_one_learner(devices: tuple[str, ...], num_gpus: int) -> None:
    gpus = Counter(device for device in devices if device != "cpu")
    if gpus and "cpu" in devices:
        raise ValueError("cpu and cuda cannot be mixed; start a node for each kind")
    for gpu, count in gpus.items():
        if count > 1:
            raise ValueError(f"{gpu} is named {count} times; each rank needs a GPU of its own")
        if int(gpu.removeprefix("cuda:")) >= num_gpus:
            raise ValueError(f"there is no {gpu}; {_gpus_here(num_gpus)}")
    if len(devices) > 1 and sys.platform != "linux":
        raise ValueError("several devices need Linux; use --device")


def _gpus_here(num_gpus: int) -> str:
    if not num_gpus:
        return "this machine has no CUDA GPU; for two ranks on the CPU write cpu,cpu"
    return f"this machine has only {', '.join(f'cuda:{index}' for index in range(num_gpus))}"


def count_gpus() -> int:
    return torch.cuda.device_count() if torch.cuda.is_available() else 0


def available_devices() -> list[str]:
    """Lists the devices, slowest first; `cuda` is the first of several GPUs."""
    devices = ["cpu"]
    if torch.backends.mps.is_available():
        devices.append("mps")
    if torch.cuda.is_available():
        devices += ["cuda", *(f"cuda:{index}" for index in range(torch.cuda.device_count()))]
    return devices
