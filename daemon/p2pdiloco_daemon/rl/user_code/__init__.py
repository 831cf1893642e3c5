"""An rl task written by a run's owner: prompts, and code in a subprocess.

`child`, `conventions`, `script` and `attempt` are that process, and need only the standard library.

attempt       One trajectory as the user's code sees it.
child         The only process that runs a task's code.
code_process  Starts, calls and restarts the process that runs a task's code.
consent       A member's consent to run a task's code, per digest and node directory.
contents      A task's files beside its code, written by the owner and read by members.
conventions   Finds a module's rewards, tools and environment by TRL's conventions.
reply_cache   Caches the replies of a task's code by dialogue history.
script        Reads what a training script passes to TRL's trainer, without running the script.
task          The `Task` of a run with its own code.
"""
