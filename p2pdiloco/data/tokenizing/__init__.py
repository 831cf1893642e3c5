"""Turns documents and conversations into examples of tokens.

`preparation.py` does the whole job, with an encoder from `examples.py`, `chat_encoder.py` or
`pairs.py`. `tokenizer.py` loads the tokenizer.
"""
