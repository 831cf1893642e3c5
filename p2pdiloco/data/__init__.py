"""Turns users' files into training examples: readers, shards and streams.

`records.py` has the types that pass from stage to stage. `reader.py` reads files of any of the
`formats/`, and turns rows of any of the `row_shapes/` into documents and conversations.
`tokenizing/` makes examples of those, the latter with `chat/`. `checks/` warns of doubtful ones,
and `sharding/` stores them for the nodes to read.

`classification/` does the same for labelled images, and `image_chat/` reads chats with pictures.
For a new run, `tables/` chooses which columns to learn. `column_names.py` has the names by which
all of them know a column's role.
"""
