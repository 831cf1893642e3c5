"""Measures the uplink, and shares it out.

capacity     Measures the uplink's capacity, which small payloads do not show.
relay_share  Shares a relay's uplink among the members whose traffic it carries.
uplink       A token bucket for HTTP bodies that keeps control messages from queuing.
upload_cap   Shares the user's upload cap among all of the node's traffic.
"""
