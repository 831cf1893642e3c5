"""Runs the core, and carries out its actions.

strategies/      The I/O of each strategy.
catch_up         Fetches records, snapshots and merges from donors, and applies them.
finish           Saves the final model of a finished run, and leaves.
interface        The interfaces of shell and learner, as the handlers of actions see them.
link_reports     Tells the core about the links: the uplink, a relay's share, and round trips.
node_shell       Feeds events to the core, and has handlers carry out its actions.
periodic         A node's background tasks: discovery, saving, and progress reports.
pressure         Measures the machine's load once a second, for the pacer.
restore          Restores the core of a node from its verified spec and its directory.
running_average  Keeps the average of recent models on disk while the run has no end.
"""
