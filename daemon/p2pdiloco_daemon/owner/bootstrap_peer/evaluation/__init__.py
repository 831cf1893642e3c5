"""Evaluates the merged model on the held-out data, and concludes the run.

Start at `run_evaluation.py`, which builds the parts. `evaluation_loop.py` runs one evaluation at a
time, and `evaluator.py` records each result. `sample_sizes.py` chooses the number of examples. The
result of a run comes from `final_evaluation.py`. `conclusion.py` tells it to the owner, and
`result_publisher.py` serves it to the members.

`model_process.py` evaluates in the node's learner, or else in `evaluation_process.py`. That one and
`held_out_evaluation.py`, which compares a model with the base, need no node.
"""
