"""Takes the owner's node off the network while its traffic limit is used up.

No other pause does that, since members depend on this node.
"""

import logging

from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.network.network import Network
from p2pdiloco_daemon.system.terminal import ESSENTIAL

logger = logging.getLogger(__name__)


async def wait_for_allowance(control: Controller) -> None:
    """Waits for as long as the traffic limit is used up."""
    pause = control.traffic_pause
    if pause:
        advice = "This node is offline; `p2pdiloco limit --traffic` allows more"
        logger.warning("%s %s", pause.sentence, advice)
        await control.until(lambda: control.traffic_pause is None)
        logger.info("this node goes online again", extra=ESSENTIAL)


async def keep_traffic_limit(control: Controller, network: Network) -> None:
    while True:
        await control.until(lambda: control.traffic_pause is not None)
        network.set_online(False)
        await wait_for_allowance(control)
        network.set_online(True)


async def warn_of_uncapped_relaying(control: Controller, network: Network) -> None:
    """Warns once if this node relays for others under an upload limit."""

    def relays_despite_cap() -> bool:
        return bool(control.upload_bytes_per_s and network.may_relay and network.num_dependents())

    await control.until(relays_despite_cap)
    logger.warning(
        "members depend on this peer as their relay, and what it relays is counted but cannot be "
        "held to --upload; give the run another relay with --relay"
    )
