"""The part of `p2pdiloco.attach` that runs inside a training script.

See docs/how-to/attach.md.
"""
