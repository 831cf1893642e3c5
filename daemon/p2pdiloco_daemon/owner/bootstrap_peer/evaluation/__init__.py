"""Evaluates the merged model on the held-out data.

`evaluation_loop.py` runs one evaluation at a time, and `evaluator.py` records each result. The
model runs in the learner of the owner's node (`own_learner.py`), or else in `evaluation_child.py`.
"""
