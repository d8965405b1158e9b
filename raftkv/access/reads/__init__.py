"""Reads of ranges and leases, shared by the HTTP API and the RPC port.

- :mod:`~raftkv.access.reads.range_reads`: reads a range in small steps at one revision.
- :mod:`~raftkv.access.reads.continue_tokens`: the tokens that say where the next page starts.
- :mod:`~raftkv.access.reads.lease_listing`: lists leases and their remaining time.
- :mod:`~raftkv.access.reads.turn_budget`: divides the steps of many reads among the turns of the reactor.

The encoding of requests and responses is left to :mod:`raftkv.web` and :mod:`raftkv.protocols`.
"""
