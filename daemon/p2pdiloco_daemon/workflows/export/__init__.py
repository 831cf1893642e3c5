"""Exports a run's model, and runs an exported model.

`saved_models.py` reads a node's model. `checkpoint.py` writes it in Hugging Face's format, and
`conversion.py` as GGUF. `generate.py` and `classify.py` run the result, and `push.py` uploads it.
"""
