"""The learner process, and the daemon's side of it.

advice           Tells an attached script when its steps are wasted, and when it may leave.
answers          Has a model answer a few held-out prompts, for its owner to read.
attached         The daemon's handle on a learner that is an attached script.
control          The learner's end of the control socket, which never blocks a step.
deadline         The time that a score may take, from the times that were measured.
delivery         Weights that the daemon streams into shared memory without a copy.
device           Selects the devices that a learner trains on.
fitting          Measures the learner's device for `p2pdiloco.models.fit`.
fragment_server  The learner's side of the fragment exchange, between its steps.
group            The built-in learner on several devices, with rank 0 directing the rest.
handshake        The daemon's handshake with a script that connects to its socket.
interface        Interfaces of a task's trainer and evaluator in the learner process.
learner          The daemon's handle on its learner process.
lending          Lends a node's learner to a first peer on the same machine.
listener         The socket on which a node accepts scripts, one at a time.
loop             The learner's main loop: inner steps, with commands in between.
messages         Messages between the daemon and its learner process.
observers        Reports the task's score, and changes during training, to the daemon.
process          The learner process, which builds the trainer and runs `learner.loop`.
rank_processes   Forks and watches the processes of a learner's other ranks.
ranks            Makes the ranks of a torch.distributed job one learner.
report           Accumulates the learner's events for the status.
rollout_speed    The speed of a learner that waits for rollouts.
stopwatch        Measures elapsed time, and the part of it spent waiting for a core.
"""
