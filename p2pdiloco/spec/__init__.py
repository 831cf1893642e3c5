"""The run spec, which says what a run trains and how. Other packages import its tables from here.

`run.py` defines the whole spec, and `section.py` the base class of its tables. An owner writes the
spec as TOML, which `toml.py` reads. Members receive it as signed bytes, which `signed.py` verifies.
`task.py` says how a task declares its own keys and rules.
"""

from p2pdiloco.registry import Preset
from p2pdiloco.spec.data import (
    CLASSES_MAX,
    IMAGE_KEYS,
    IMAGE_SIZE_MAX,
    TEXT_KEYS,
    Augmentation,
    DataSpec,
)
from p2pdiloco.spec.genesis import (
    Digest,
    Footprint,
    GenesisSpec,
    HubSource,
    Manifest,
    RunFile,
    TensorLayout,
)
from p2pdiloco.spec.model import VISION_PRESETS, AdapterSpec, ModelSpec
from p2pdiloco.spec.optimizers import InnerSpec, OuterSpec
from p2pdiloco.spec.rl import TRAJECTORY_TOKENS_MAX, RlSpec
from p2pdiloco.spec.run import EndSpec, LimitsSpec, RunSpec, SecuritySpec
from p2pdiloco.spec.section import Share
from p2pdiloco.spec.sync import WAIT_FOR_MAX, SyncSpec

__all__ = [
    "CLASSES_MAX",
    "IMAGE_KEYS",
    "IMAGE_SIZE_MAX",
    "TEXT_KEYS",
    "TRAJECTORY_TOKENS_MAX",
    "VISION_PRESETS",
    "WAIT_FOR_MAX",
    "AdapterSpec",
    "Augmentation",
    "DataSpec",
    "Digest",
    "EndSpec",
    "Footprint",
    "GenesisSpec",
    "HubSource",
    "InnerSpec",
    "LimitsSpec",
    "Manifest",
    "ModelSpec",
    "OuterSpec",
    "Preset",
    "RlSpec",
    "RunFile",
    "RunSpec",
    "SecuritySpec",
    "Share",
    "SyncSpec",
    "TensorLayout",
]
