"""The `TaskDefinition` of each built-in task. A daemon imports these, so they import no torch.

`chat.py` is a plain one, and `vision.py` has keys, rates and rules of its own.
"""
