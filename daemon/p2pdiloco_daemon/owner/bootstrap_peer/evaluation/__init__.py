"""Evaluates the merged model on the held-out data.

`evaluation_loop.py` runs one evaluation at a time, and `evaluator.py` records each result. The
model runs in the learner of the owner's node (`own_learner.py`), or else in `evaluation_child.py`.

`sample_sizes.py` chooses the number of examples, by the speed in `executor_costs.py`. The result of
a run comes from `final_evaluation.py`, after `preparation.py` has done what it can beforehand.
"""
