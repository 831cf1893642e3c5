"""Exports a run's model, and runs an exported model.

`checkpoint.py` writes a node's model in Hugging Face's format, and `conversion.py` as GGUF.
`generate.py` and `classify.py` run the result, and `push.py` uploads it.
"""
