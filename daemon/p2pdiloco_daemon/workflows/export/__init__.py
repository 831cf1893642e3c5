"""Exports a run's model, and runs an exported model.

`model_choice.py` chooses one of a peer's models, and `saved_models.py` reads it. `checkpoint.py`
writes it in Hugging Face's format, and `conversion.py` as GGUF. `generate.py` and `classify.py` run
the result, and `push.py` uploads it.
"""
