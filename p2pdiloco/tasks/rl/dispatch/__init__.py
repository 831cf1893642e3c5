"""The dispatcher's decisions: workers for turns, and learners for groups.

concurrency       Limits a replica's concurrent trajectories by AIMD.
disputes          Tells a faulty machine from an owner's code that wavers.
placement         The dispatcher of one step's rollouts: which worker generates which turn.
replicas          The dispatcher's model of one replica: its speed, cache and active turns.
reputation        Keeps statistics on each worker, and suspends those that misbehave.
scores            Matches waiting turns to replicas with free slots.
share_assignment  Assigns a step's groups to learners, and decides when to resend a share.
timeout           Detects a dispatcher that is alive but dispatches nothing.
trajectories      Tracks a step's trajectories, and estimates their remaining length.
turns             The types, events and actions of rollout dispatch.
"""
