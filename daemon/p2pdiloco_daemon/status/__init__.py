"""The node's status, declared in `view` and served by `app` as page, JSON and metrics.

api_routes     The paths of OpenAI's API, and its form of errors.
app            The status page's HTTP application, and serving it on loopback.
control        Status section for a node's pause and limits.
counters       Prometheus counters, which start at zero with the process and only rise.
curve          A curve in bounded memory, which halves its resolution when full.
diagnosis      Derives a node's state and sentence from facts, in order of precedence.
figures        Annotations that publish a status field, and their formatting.
findings       The causes behind a node's states, and their texts for people.
merge_rate     Measures how fast tokens are merged, from a total that grows in jumps.
metrics        Exports the known values of the status as Prometheus metrics.
plan           Status section for an adaptive run's plan on this node, with its reasons.
progress_line  A peer's loss, progress and time left, as one line in its terminal or its log.
states         The states of a node and of its child processes.
tables         Status sections that the page draws as tables; use them through `view`.
view           The status schema: one declaration for JSON, metrics, command and page.
whole_run      The parts of the status that concern the whole run.
workers        Status sections for learner and rollouts; use them through `view`.
"""
