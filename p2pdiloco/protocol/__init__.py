"""The parts of a node's core that every strategy shares.

They are pure state machines: events come in, actions go out, and the time is an argument. A node
handles the events of `events.py`, answers with the actions of `actions.py`, and sends its peers the
messages of `wire.py`. All parts share the settings in `config.py` and the state in `state.py`.
After those, read `signed/lineage.py`, which defines merge records and decides which chain of them
wins.

`ledger.py` counts tokens, `presence/` knows who is there, and `trust/` whom to believe.
`learning/` steers the learner, `state_fetcher.py` catches up with other nodes, and `ending.py` ends
the run.

A few conventions hold throughout the core:

- `node` is the shared `CoreState`, and "we" and "our" refer to the node that runs the code.
- A `register` is the `FragmentProgress` of one fragment, and `p` is a fragment's index.
- A method named `beat` runs once per heartbeat period, and an argument named `beats` is true once
  per period.
- A peer id stands for a node's key. In a robust run, all keys that joined with the same invite
  count as one member.
"""
