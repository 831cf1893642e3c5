"""The dispatcher's decisions: workers for turns, and learners for groups."""
