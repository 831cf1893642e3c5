"""Selects the devices that a learner trains on."""

import logging
import re
import sys
import warnings
from collections import Counter
from collections.abc import Sequence

import torch

from p2pdiloco.errors import UserError, one_line

RANKS_MAX = 64
"""More than any machine has GPUs. Each rank is a process with its own copy of torch's state."""

OTHER_BUILD = "install a torch that is built for this GPU (see docs/how-to/install.md#which-torch)"

logger = logging.getLogger(__name__)


def choose_device(wanted: str) -> str:
    """A torch device name; `auto` is the fastest that works. Raises UserError if this machine lacks
    it."""
    available, unusable = available_devices(), unusable_gpus()
    if wanted == "auto":
        usable = [name for name in available if _indexed(name) not in unusable]
        chosen = next((name for name in usable if name.startswith("cuda")), usable[-1])
        if chosen != "cuda" and unusable:
            why = "; ".join(unusable.values())
            logger.warning("training on %s, because %s; %s", chosen, why, OTHER_BUILD)
        return chosen
    if wanted not in available:
        raise UserError(
            f"--device {wanted} cannot be used; this machine has: {', '.join(available)}"
        )
    if why_not := unusable.get(_indexed(wanted)):
        raise UserError(
            f"--device {wanted} cannot be used: {why_not}; {OTHER_BUILD}, or take --device cpu"
        )
    return wanted


def unusable_gpus() -> dict[str, str]:
    """Returns the reason for each GPU that torch counts but cannot compute on. It makes no CUDA
    context."""
    if torch.version.cuda is None:  # ROCm has no capabilities
        return {}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns of the same, at length
        reasons = {f"cuda:{index}": _why_unusable(index) for index in range(count_gpus())}
    return {name: f"{name} {reason}" for name, reason in reasons.items() if reason}


def _why_unusable(index: int) -> str | None:
    try:
        card, built_for = torch.cuda.get_device_properties(index), torch.cuda.get_arch_list()
    except RuntimeError as error:
        return f"does not start ({one_line(error)})"
    if not built_for or _has_code(built_for, 10 * card.major + card.minor):
        return None
    return (
        f"({card.name}) has compute capability {card.major}.{card.minor}, but torch "
        f"{torch.__version__} has code only for {' '.join(built_for)}"
    )


def _has_code(built_for: Sequence[str], capability: int) -> bool:
    """Whether torch has kernels for a card. Machine code (`sm_80`) runs on later cards of its major
    version, and PTX (`compute_80`) on all later ones (CUDA Programming Guide, "Binary
    Compatibility" and "PTX Compatibility")."""
    codes = (re.fullmatch(r"(sm|compute)_(\d+)[a-z]?", name) for name in built_for)
    return any(
        int(code[2]) <= capability and (code[1] != "sm" or int(code[2]) // 10 == capability // 10)
        for code in codes
        if code
    )


def _indexed(device: str) -> str:
    return "cuda:0" if device == "cuda" else device


def choose_devices(wanted: str, num_gpus: int) -> tuple[str, ...]:
    """The device of each rank, for the value of `--devices`. UserError says what is wrong."""
    try:
        devices = _named_devices(wanted.lower(), num_gpus)
        _require_one_learner(devices, num_gpus)
        if reasons := [why for name, why in unusable_gpus().items() if name in devices]:
            raise ValueError(f"{'; '.join(reasons)}; {OTHER_BUILD}, or name other devices")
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
