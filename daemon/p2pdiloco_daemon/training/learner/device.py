"""Selects the devices that a learner trains on, and explains why a GPU cannot be used.

`choose_device` interprets `--device`, which names one device or is `auto`. `choose_devices`
interprets `--devices`, which gives the learner one rank on each of several devices. Both refuse a
GPU that torch lists but has no kernels for. A GPU that torch does not list at all is reported by
`idle_gpus`.
"""

import asyncio
import logging
import re
import sys
import warnings
from collections import Counter
from collections.abc import Sequence
from functools import cache

import torch

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.installation import torch_command
from p2pdiloco_daemon.system.sensors import Maker, card_makers
from p2pdiloco_daemon.training.memory.resources import free_gpu_bytes

RANKS_MAX = 64
"""The most ranks of one learner, which is more than any machine has GPUs. Each rank is a process
with its own copy of torch's state."""

WHICH_TORCH = "see docs/how-to/install.md#which-torch"

TORCH_BACKENDS: dict[Maker, str] = {"NVIDIA": "cu132", "Intel": "xpu"}
"""The value of uv's `--torch-backend` for each maker's GPUs. It has none for today's ROCm."""

CAPABILITY_MIN = 75
"""The least compute capability of CUDA 13, written as in `sm_75`. torch has no build for older
versions of CUDA."""
_NVIDIA_NEEDS = "compute capability 7.5 or more (GTX 16, RTX 20 and newer)"

logger = logging.getLogger(__name__)


def choose_device(wanted: str) -> str:
    """Returns the torch device for the value of `--device`, or raises UserError.

    `auto` selects a GPU that works, or the CPU if there is none.
    """
    available = available_devices()
    unusable = unusable_gpus()
    if wanted == "auto":
        gpus = [name for name in available if name != "cpu" and _indexed(name) not in unusable]
        chosen = _roomiest(gpus) if gpus else "cpu"
        reasons = tuple(unusable.values()) if gpus else idle_gpus()
        if reasons:
            why = "; ".join(reasons)
            logger.warning("training on %s, because %s; %s", chosen, why, WHICH_TORCH)
        return chosen
    if wanted not in available:
        has = f"this machine has: {', '.join(available)}"
        raise UserError("; ".join([f"--device {wanted} cannot be used", has, *idle_gpus()]))
    why_not = unusable.get(_indexed(wanted))
    if why_not:
        raise UserError(
            f"--device {wanted} cannot be used: {why_not}; take --device cpu, or {WHICH_TORCH}"
        )
    return wanted


def warn_of_unused_cards(chosen: str) -> None:
    """Names the cards that could train beside the one that `auto` has chosen, and their flag."""
    if not chosen.startswith("cuda"):
        return
    unusable = unusable_gpus()
    listed = [f"cuda:{index}" for index in range(count_gpus())]
    cards = [name for name in listed if name not in unusable and not _is_integrated(name)]
    own = _indexed(chosen)
    others = [name for name in cards if name != own]
    if others:
        logger.warning(
            "training on %s, but not on %s; outside RL, they train together with --devices %s",
            own,
            " or ".join(others),
            ",".join(cards),
        )


def _roomiest(gpus: Sequence[str]) -> str:
    """Returns the GPU with the most free VRAM.

    An integrated GPU is chosen only if there is no other, because it reports host RAM as its own.
    """
    # Each GPU is listed with its index, except that of a Mac, which is only `mps`.
    cards = [name for name in gpus if ":" in name]
    if not cards:
        return gpus[-1]
    discrete = [name for name in cards if not _is_integrated(name)]
    candidates = discrete or cards
    chosen = candidates[0]
    if len(candidates) > 1:
        free = asyncio.run(_free_bytes(candidates))
        chosen = candidates[free.index(max(free))]
    return chosen.removesuffix(":0")  # a name without an index means the first GPU


def _is_integrated(card: str) -> bool:
    kind, _, index = card.partition(":")
    describe = getattr(torch.get_device_module(kind), "get_device_properties", lambda _: None)
    properties = describe(int(index))
    return any(getattr(properties, name, False) for name in ("is_integrated", "is_integrated_gpu"))


async def _free_bytes(cards: Sequence[str]) -> list[int]:
    """Returns the free memory of each GPU, or 0 for a GPU that cannot be queried."""

    async def ask(card: str) -> int:
        try:
            return await free_gpu_bytes(card)
        except UserError as error:  # the GPU may be too full even for a context
            logger.warning("%s", error)
            return 0

    async with asyncio.TaskGroup() as tasks:
        answers = [tasks.create_task(ask(card), name=f"memory of {card}") for card in cards]
    return [each.result() for each in answers]


def idle_gpus() -> tuple[str, ...]:
    """Returns the reason for each GPU of this machine that torch cannot use."""
    if available_devices() != ["cpu"]:
        return tuple(unusable_gpus().values())
    # torch sees no GPU at all, so the system is asked which makers' cards it has.
    return tuple(map(_why_unseen, card_makers()))


def _why_unseen(maker: Maker) -> str:
    """Explains why torch does not see a GPU of this maker that the machine has."""
    versions = {"NVIDIA": "cuda", "AMD": "hip", "Intel": "xpu"}
    if getattr(torch.version, versions[maker], None) is None:
        builds = {"NVIDIA": "CUDA", "AMD": "ROCm", "Intel": "XPU"}
        why = f"there is an {maker} GPU, but this torch is not built for {builds[maker]}"
        if maker in TORCH_BACKENDS and (command := torch_command(TORCH_BACKENDS[maker])):
            why += f" (`{command}` installs one that is)"
    else:
        driver = "its driver is missing, or this user may not open /dev/dri and /dev/kfd"
        if maker == "NVIDIA":
            driver = f"its driver is missing or too old for CUDA {torch.version.cuda}"
        why = f"torch does not see the {maker} GPU: {driver}, or a container or a variable hides it"
    if maker == "NVIDIA":
        why += f"; every build needs driver 580 or newer, and {_NVIDIA_NEEDS}"
    return why


def unusable_gpus() -> dict[str, str]:
    """Returns the reason for each GPU that torch lists but cannot compute on, by device name.

    It creates no CUDA context in this process.
    """
    if not (torch.version.cuda or torch.version.hip):
        return {}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch would warn of the same problem at length
        reasons = {f"cuda:{index}": _why_unusable(index) for index in range(count_gpus())}
    return {name: f"{name} {reason}" for name, reason in reasons.items() if reason}


def _why_unusable(index: int) -> str | None:
    """Returns why torch cannot compute on the GPU with this index, or None if it can."""
    try:
        card = torch.cuda.get_device_properties(index)
        built_for = torch.cuda.get_arch_list()
    except RuntimeError as error:
        return f"does not start ({one_line(error)})"
    # A ROCm build also calls its GPUs `cuda`, but names their architectures, such as gfx1030.
    if torch.version.hip:
        kind = card.gcnArchName.partition(":")[0]
        if kind in built_for:
            return None
        failure = _failure_of(f"cuda:{index}")
        if not failure:
            return None
        return (
            f"({card.name}) is a {kind}, for which torch {torch.__version__} has no kernels "
            f"({failure}); to use those of a related GPU, set HSA_OVERRIDE_GFX_VERSION, for "
            "example to 10.3.0 for an RX 6700"
        )
    capability = 10 * card.major + card.minor
    if not built_for or _has_code(built_for, capability):
        return None
    has = f"({card.name}) has compute capability {card.major}.{card.minor}"
    if capability < CAPABILITY_MIN:
        return f"{has}, for which there is no torch for this Python: it needs {_NVIDIA_NEEDS}"
    return (
        f"{has}, but torch {torch.__version__} has code only for {' '.join(built_for)}, so it "
        "needs another build"
    )


@cache
def _failure_of(card: str) -> str | None:
    """Tries the GPU in a child process, and returns the error, or None if it works.

    A GPU that torch was not built for may still be covered by generic kernels.
    """
    try:
        asyncio.run(free_gpu_bytes(card))
    except UserError as error:
        return str(error.__cause__ or error)
    return None


def _has_code(built_for: Sequence[str], capability: int) -> bool:
    """Returns whether torch has kernels for a GPU of this compute capability.

    Machine code (`sm_80`) runs on later GPUs of the same major version, and PTX (`compute_80`) on
    all later GPUs (CUDA Programming Guide, "Binary Compatibility" and "PTX Compatibility").

    `capability` is written as in those names, so 86 stands for 8.6.
    """
    for name in built_for:
        code = re.fullmatch(r"(sm|compute)_(\d+)[a-z]?", name)
        if code is None:
            continue
        is_ptx = code[1] == "compute"
        target = int(code[2])
        is_same_major = target // 10 == capability // 10
        if target <= capability and (is_ptx or is_same_major):
            return True
    return False


def _indexed(device: str) -> str:
    return "cuda:0" if device == "cuda" else device


def choose_devices(wanted: str, num_gpus: int) -> tuple[str, ...]:
    """Returns each rank's device for the value of `--devices`. Raises UserError."""
    try:
        devices = _named_devices(wanted.lower(), num_gpus)
        _require_one_learner(devices, num_gpus)
        reasons = [why for name, why in unusable_gpus().items() if name in devices]
        if reasons:
            raise ValueError(f"{'; '.join(reasons)}; name other devices, or {WHICH_TORCH}")
    except ValueError as error:
        raise UserError(f"--devices {wanted.strip()!r:.80}: {error}") from None
    return devices


def first_device(wanted: str) -> str:
    """Returns the first device in the value of `--devices`, without querying any GPU.

    It returns `auto` for a value that it cannot parse, which `choose_devices` then reports.
    """
    try:
        return _named_devices(wanted.lower(), RANKS_MAX)[0]
    except ValueError:
        return "auto"


def _named_devices(wanted: str, num_gpus: int) -> tuple[str, ...]:
    """Parses `--devices`, which is `all`, a count or a list of devices. Raises ValueError."""
    # Commas or spaces separate the devices, but spaces around a colon do not.
    words = re.sub(r"\s*:\s*", ":", wanted).replace(",", " ").split()
    if not words or len(words) > RANKS_MAX:
        raise ValueError(f"expected 1 to {RANKS_MAX} devices, such as cuda:0,cuda:1")
    if words == ["all"]:
        return _first_gpus(max(1, num_gpus), num_gpus)
    text = " ".join(words)
    # A lone number is a count of GPUs. In a list, even in `1,`, a number is an index.
    if "," not in wanted and re.fullmatch("[0-9]{1,4}", text):
        count = int(text)
        if count == 0 or (count == 1 and num_gpus > 1):
            raise ValueError(f"this may be a count or an index; for that GPU write cuda:{text}")
        return _first_gpus(count, num_gpus)
    return tuple(map(_device_name, words))


def _first_gpus(count: int, num_gpus: int) -> tuple[str, ...]:
    if count > num_gpus:
        raise ValueError(_gpus_here(num_gpus))
    return tuple(f"cuda:{index}" for index in range(count))


def _device_name(word: str) -> str:
    """Returns `cuda:N` for `cuda`, `cuda:N` or `N`, and `cpu` for `cpu`. Raises ValueError."""
    gpu = re.fullmatch("cuda|(?:cuda:)?([0-9]{1,4})", word)
    if gpu:
        index = int(gpu[1] or 0)
        return f"cuda:{index}"
    if word.partition(":")[0] == "mps":
        raise ValueError("torch.distributed does not support mps; use --device mps")
    if word != "cpu":
        raise ValueError(
            f"{word!r:.40} is not a device; expected cuda:0,cuda:1, a count, all or cpu"
        )
    return word


def _require_one_learner(devices: tuple[str, ...], num_gpus: int) -> None:
    """Raises ValueError unless these devices can be the ranks of one learner."""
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
    names = ", ".join(f"cuda:{index}" for index in range(num_gpus))
    return f"this machine has only {names}"


def count_gpus() -> int:
    return torch.cuda.device_count() if torch.cuda.is_available() else 0


def available_devices() -> list[str]:
    """Lists the CPU and the accelerators. A name without an index means the first of its kind."""
    kinds = ["mps", "xpu", "cuda"]
    devices = ["cpu"]
    with warnings.catch_warnings():
        # `idle_gpus` reports a driver that is too old.
        warnings.simplefilter("ignore")
        if torch.accelerator.is_available():
            accelerator = torch.accelerator.current_accelerator()
            if accelerator:
                kinds.append(accelerator.type)
        for kind in dict.fromkeys(kinds):
            module = torch.get_device_module(kind)
            if module.is_available():
                count = 0 if kind == "mps" else module.device_count()
                devices += [kind, *(f"{kind}:{index}" for index in range(count))]
    return devices
