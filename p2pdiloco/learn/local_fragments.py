"""A learner's own copy of the fragments, and how much it has trained on each."""

from p2pdiloco.models.fragment_tensors import FragmentAccess
from p2pdiloco.optim.merge import Vector


class LocalFragments:
    """A learner's fragments and their counters.

    `steps[p]` and `tokens[p]` count the training since fragment p was last received.
    """

    def __init__(self, tensors: FragmentAccess) -> None:
        self.tensors = tensors
        self.fragments = tensors.fragments
        self.steps = [0] * len(self.fragments)
        self.tokens = [0] * len(self.fragments)

    def count_step(self, num_tokens: int, num_steps: int = 1) -> None:
        """Adds an update's tokens and steps to the counters of every fragment."""
        for p in range(len(self.fragments)):
            self.steps[p] += num_steps
            self.tokens[p] += num_tokens

    def read_fragment(self, p: int, out: Vector) -> None:
        """Copies fragment p into `out`, f32 [n]."""
        self.tensors.read(p, out)

    def overwrite_fragment(self, p: int, values: Vector) -> None:
        """Sets fragment p to `values`, f32 [n], and its counters to zero."""
        self.rebase_fragment(p, values, 0.0, 0, 0)

    def rebase_fragment(self, p: int, base: Vector, share: float, steps: int, tokens: int) -> None:
        """Sets fragment p to `base`, f32 [n], plus `share` times itself, and sets its counters."""
        self.tensors.write(p, base, share)
        self.steps[p] = steps
        self.tokens[p] = tokens

    def add_to_fragment(self, p: int, values: Vector) -> None:
        """Adds `values`, f32 [n], to fragment p; its counters are kept."""
        self.tensors.write(p, values, 1.0)
