"""When a merge is due, and how long a busy machine may defer it. Read first:

schedule  When a round is due, and may be put off.
adaptive  The plan of a new run, which follows the `link_budget` and the `scaling` rules.
pacer     Whether a merge would disturb this machine now, by one of the `policies`.
"""
