"""The rollout worker process, and the daemon's side of it.

detokenizer      Tokenizes prompts and decodes answers, with stop strings and tool calls.
held_turns       Keeps a worker's results of this step, for a dispatcher that takes over.
interface        The dispatcher's view of a rollout worker.
messages         Messages between the daemon (`worker`) and its rollout process.
process          The rollout process, which generates with the daemon's current policy.
report           Accumulates the rollout worker's events for the status and for pacing.
trajectories     The local `Worker`: plays turns and checks episodes in the subprocess.
transcripts      Shortened transcripts of a worker's episodes, for the status page.
turns            Plays turns and checks episodes inside the rollout process.
worker           Supervises the rollout process, updates its policy, relays completions.
"""
