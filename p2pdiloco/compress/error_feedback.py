"""Error feedback: what was not merged enters the next contribution.

    candidate = decay * error + outer gradient          sent = decode(encode(candidate))
    error    <- candidate - sent                        once a merge has taken the contribution

This follows SparseLoCo (arXiv 2508.15706). The merged result is sparsified again, and the
synchronizer keeps no error for that, because its role rotates among the members. Instead, `sent`
counts only at the coordinates that the merge has kept, and the rest stays in the sender's error.

With a lookahead b, the learner continues from anchor - b * error, and so does not learn again what
is still on its way (step-ahead error feedback, arXiv 2008.05823). Its outer gradient then contains
b * error already, and the decay above becomes decay - b.

The functions are elementwise, so they can be applied piece by piece. None modifies the old error,
which is therefore still right after a round that was given up.
"""

import numpy as np

from p2pdiloco.compress.quantize import Vector
from p2pdiloco.compress.sparse import SparsePiece


def candidate_of(error: Vector, delta: Vector, decay: float) -> Vector:
    """Returns the vector to encode: the outer gradient `delta` plus the decayed error."""
    candidate = error * np.float32(decay)
    candidate += delta
    return candidate


def error_after(candidate: Vector, sent: Vector, merged: Vector) -> Vector:
    """Returns the new error buffer, given our decoded contribution and the merge that used it."""
    error: Vector = candidate - sent * (merged != 0)
    return error


def subtract_merged(candidate: Vector, sent: SparsePiece, merged: SparsePiece) -> None:
    """Computes `error_after` in place in `candidate`, from the pieces of two sparse payloads."""
    sent.within(merged.is_sent()).add_to(candidate, -1.0)
