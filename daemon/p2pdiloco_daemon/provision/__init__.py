"""Gets what a node needs beside the trained weights: tokenizer, base model and data.

`provisioner.py` has the order; `p2pdiloco.spec.files` has the layout on disk.
"""
