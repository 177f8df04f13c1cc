"""A gateway's HTTP server, through which anonymous devices take part in the runs of a fleet.

The server is a child process of the node (:mod:`.supervision`), so that public traffic shares neither the node's event loop
nor its memory. The two meet only in :mod:`hansa.fleet.intake`. Gateways share nothing with each other: the helper
decides which reports count, so any request may reach any gateway.
"""
