"""The side of `p2pdiloco.attach` that runs inside somebody's training script (docs/attach.md)."""
