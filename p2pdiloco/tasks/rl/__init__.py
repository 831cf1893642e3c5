"""Reinforcement learning: environments, episodes, losses and verification.

assignment      Derives a step's tasks and seeds from (run, step, owner) alone.
checks          Verifies the transcript of an episode that a peer generated.
conversation    A trajectory in progress: the turns between policy and environment.
dispatch/       The dispatcher's decisions: workers for turns, and learners for groups.
environments/   The interfaces of an rl environment: text in, text out, a final reward.
episode_buffer  Holds a step's episodes at the dispatcher, with the sender of each turn.
episodes        Episodes: a trajectory's tokens, log-probabilities and policy versions.
formats         Formats: environment text to tokens, and policy tokens to a completion.
local_rollout   Generates a whole step on one engine, without a dispatcher.
logprobs        The policy's log-probabilities of its generated tokens, in bounded memory.
loop            The rl inner loop: one AdamW step of GRPO for each part of a share.
losses          GRPO and its variants, on trajectories that may be slightly off policy.
model_formats   The formats that use a model's special tokens and chat template.
packing         Selects the episodes to train on, and packs them into tensors.
playing         Plays single turns on an engine: a history in, one turn more out.
replay          Verifies with one prefill that the policy chose an episode's tokens.
rules           Derives the rules of an rl step from the spec.
shares          A learner's queue of shares: its portions of each step's episodes.
step            Accumulates the gradient of one step's episodes.
task            The task `rl`: GRPO on the episodes that the swarm rolls out.
tolerance       Tells rounding from cheating, by how far claimed tokens fall short.
"""
