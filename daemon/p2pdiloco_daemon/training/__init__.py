"""Trains and merges a run's model. Members and the bootstrap peer are both built from this.

Start with `assembly.py`, which builds the core and the `shell/` that runs it. `learner/` takes the
inner steps, `rl/` generates text, and `reporting/` turns all that into a status. Before a start,
`memory/` checks that the run fits the machine, and `column_choice.py` chooses which columns of a
dataset are learnt.
"""
