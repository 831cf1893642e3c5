"""What a running node knows of its options. `options.py` stays light, for the help."""

from dataclasses import dataclass, field
from pathlib import Path

from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.learner.supervision.preloader import Preloader


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions:
    """The flags of a running node, and what is derived from them."""

    flags: JoinOptions
    compute: ComputeOptions = field(default_factory=ComputeOptions)
    announced: tuple[str, ...] = ()
    """The multiaddrs of `--announce`."""
    base: Path | None = None
    """The folder of `--base`, which is known to exist."""
    idle_gpus: tuple[str, ...] = ()
    """Why the node has taken the CPU although the machine has a GPU."""
    forkserver: Forkserver | None = None
    """The forkserver that starts learners and rollout workers quickly, if there is one."""
    preloader: Preloader = field(default_factory=Preloader, compare=False)
    """Under `train`, the check's process waits here to become the first learner."""

    @property
    def directory(self) -> Path:
        return self.flags.directory
