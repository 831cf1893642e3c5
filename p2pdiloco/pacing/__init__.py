"""When a sync is due, and how long a busy machine may defer it.

adaptive     Chooses H, tau, the grace window and the density from measured links and step times.
calibration  Learns how much a sync delays the requests that this machine serves.
completions  Turns the node's own completions into latencies, a load and a target.
forecast     Predicts the late answers that a sync would cause now, and if it waited.
gain         Estimates whether a swarm will beat its fastest member.
gossip       Chooses gossip's period and density from measured links and step times.
link_budget  Fills the uplinks with rounds, in a run that scales its settings.
pacer        Decides from load, latency model and policy whether a sync is safe now.
policies     Policies that choose the moment of a sync within its window.
rollouts     Plans the rounds of an rl run, whose learners wait for each merge.
scaling      Scales batch, learning rates and outer step with period and swarm size.
schedule     The schedule of rounds: when one is due, may be put off, and may wait.
"""
