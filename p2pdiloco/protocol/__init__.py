"""Pure state machines: events in, actions out, time as an argument. Read first:

events      What a node handles; `actions` is what it does, and `wire` what it sends.
state       What all parts of a node share; `register` has that of one fragment.
lineage     Merge records, their chain, and which of two chains wins.
membership  Who is there, from heartbeats and gossiped sightings.
"""
