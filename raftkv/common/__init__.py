"""Code that nodes, clients and commands share.

It imports nothing else of raftkv, and both distributions have all of it.
"""
