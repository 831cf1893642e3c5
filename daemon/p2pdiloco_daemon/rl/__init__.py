"""The I/O of rollouts: generating, dispatching, serving, and an owner's code.

dispatch/   Dispatches turns, verifies episodes, and sends shares to learners.
held_out    Scores a policy on tasks that no step of its run has had.
openai/     Serves the model in training through OpenAI's API.
results     Serves and fetches what a member has learnt from lately, for the first peer's page.
user_code/  An rl task written by a run's owner: prompts, and code in a subprocess.
worker/     The rollout worker process, and the daemon's side of it.
"""
