"""Exports a run's model, and runs an exported one.

`checkpoint.py` writes a node's model in Hugging Face's format. `generate.py` and `classify.py` run
the result, and `push.py` uploads it.
"""
