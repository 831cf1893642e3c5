"""Turns users' files into training examples: readers, shards and streams.

`records.py` has the types that pass from stage to stage. `reader.py` reads files of any of the
`formats/` as documents and conversations. `examples.py` tokenizes those, the latter with `chat/`,
and `shards.py` writes them out. A node trains on the `stream.py` of the shards that it holds.
`images/` does the same for vision, and `pictures/` reads chats with pictures. For a new run,
`columns.py` chooses what to learn of a table, from the samples of `survey.py`.
"""
