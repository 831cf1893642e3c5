"""The dispatcher's decisions: which worker generates a turn, and which learner gets a group."""
