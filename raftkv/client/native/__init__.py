"""``NativeClient``: a client for Twisted over the RPC port, with many requests in flight on one connection.

``client`` lists the methods. Each encodes a command (``encoding``), submits it (``dispatcher``), and decodes the result
(``decoding``). ``pipeline`` sends, retries and completes requests, and ``leader_connector`` connects to the leader.
"""

from raftkv.client.native.client import NativeClient

__all__ = ["NativeClient"]
