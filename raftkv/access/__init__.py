"""Decides who a client is and what it may do. The ports reach the store only through this package.

Start with :mod:`raftkv.access.authorizer`. The accounts themselves are replicated state, in :mod:`raftkv.kvstore`.
"""
