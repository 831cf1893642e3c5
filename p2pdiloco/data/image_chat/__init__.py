"""Reads chats with pictures from users' files, and turns them into examples.

docs/reference/pictures.md describes the formats. These are the names for other packages:

`reader.py`
    `read_picture_chats` yields a `PictureChat` for each usable row, and notes the other rows in a
    `DataReport`. `list_picture_sources` and `read_picture_sources` do the same in two steps, like
    `list_sources` and `read_sources` for text. The spec's `image_column` names the column of
    pictures. A table also needs `completion_column`, and `prompt_column` if it has questions.
`chat.py`
    A `PictureChat` is a `Conversation` with `pictures`, which may be none. In its `messages`, the
    character `PICTURE_MARK` stands for each picture. `with_parts` converts such messages to the
    form that the chat templates of processors take.
`picture.py`
    A `Picture` is a scaled JPEG without metadata. `load_picture` makes one from a file or bytes.
`detection.py`
    `find_pictures` tells from a sample whether data has pictures, and finds their column.

Those four need neither torch nor transformers. The others do:

`encoder.py`
    The task's reader and encoder. `rendering.py` renders a chat for it.
`processor.py`
    A model's processor with the run's settings, which `settings.py` chooses and stores.
`template.py`
    `with_picture_template` gives a tokenizer its processor's chat template.

Inside the package, `rows.py` converts a row. It finds the places of the pictures with
`placement.py`, and their files or bytes with `references.py`. `sample.py` serves the detection.
"""
