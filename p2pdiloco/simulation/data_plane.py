"""The runtime plus the handlers that move data, on which learners and checkers build."""

from p2pdiloco.simulation.audits import Audits
from p2pdiloco.simulation.handlers import ActionHandlers
from p2pdiloco.simulation.mixing import Mixings
from p2pdiloco.simulation.model_checks import ModelChecks
from p2pdiloco.simulation.network import RELAY_LINK
from p2pdiloco.simulation.runtime import GENESIS_DONOR, Runtime, Swarm, Trace


class DataPlane(Runtime):
    """Adds the handlers that move data to the runtime. `errands` executes pulls and catch-ups."""

    def __init__(self, seed: int, swarm: Swarm, trace: Trace | None = None):
        super().__init__(seed, swarm, trace)
        self.network.attach(GENESIS_DONOR, RELAY_LINK)
        self.errands = ActionHandlers(self)
        self.mixings = Mixings(self)
        self.audits = Audits(self)
        self.model_checks = ModelChecks(self)
