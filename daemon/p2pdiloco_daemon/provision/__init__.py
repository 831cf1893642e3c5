"""Gets what a node needs beside the trained weights: tokenizer, base model and data.

`provisioner.py` has the order. It gets the `base_model.py` and the `shards.py` that the learner
reads next, and `store.py` checks each file's digest. `p2pdiloco.spec.files` has the layout on disk.
"""
