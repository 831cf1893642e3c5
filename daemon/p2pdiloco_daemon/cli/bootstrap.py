"""`p2pdiloco bootstrap FILE`: checks and signs a run's spec, and runs its bootstrap peer."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from p2pdiloco_daemon.options.flags import Nested, Options
from p2pdiloco_daemon.options.shared import RUN_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.options import BootstrapOptions
from p2pdiloco_daemon.upgrade.run_file import read_run_file
lazy from p2pdiloco_daemon.owner import start  # The help need not wait for this.


@dataclass(frozen=True, kw_only=True)
class BootstrapCommand(Options):
    USUAL = (
        "FILE --wait-for --patience --port --announce --relay --no-upnp --status-port "
        "--no-evaluate --dir"
    )

    file: Annotated[Path, RUN_FILE]
    peer: Annotated[BootstrapOptions, Nested()]


def run(options: BootstrapCommand) -> int:
    """Runs the bootstrap peer, through which members find the run, until you press Ctrl-C.

    It prints the invite, and says which machines can reach this peer. Meanwhile it checks the run
    in FILE as `p2pdiloco check` does, and signs it with the owner's key beside FILE. The peer does
    not train. It follows the merges, and keeps the newest model for `p2pdiloco export`, and the
    best one if this machine can evaluate it. Members behind home routers meet at a relay (see
    --meet-at), and then continue without this peer.

    Example: p2pdiloco bootstrap run.toml --wait-for 2
    """
    options.peer.require_known_forget()
    start.run_bootstrap(options.file, read_run_file(options.file), options.peer)
    return 0
