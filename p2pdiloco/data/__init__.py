"""Turns users' files into training examples: readers, shards and streams.

`records.py` has the types that pass from stage to stage. `reader.py` reads files as documents and
conversations, `examples.py` tokenizes those, and `shards.py` writes them out. A node trains on the
`stream.py` of the shards that it holds. The modules named after images do the same for vision.
"""
