"""Fetches what a node needs besides the trained weights: tokenizer, base model and data.

`provisioner.py` decides the order. `base_model.py` fetches the base, `shards.py` fetches the data
that the learner reads next, and `store.py` checks each file's digest. `p2pdiloco.spec.files`
defines the layout on disk.
"""
