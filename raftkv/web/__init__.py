"""The HTTP API: JSON over HTTP/1.1, on one port of each node.

- :mod:`raftkv.web.http_api`: :class:`Api`, which connects the routes to the node.
- :mod:`raftkv.web.klein_app`: the Klein application, which routes and dispatches.
- The modules ``*_routes`` hold the routes of one topic each, with the functions that serve them.
- :mod:`raftkv.web.http` reads requests from connections and writes the responses.
"""

from raftkv.web.http.http_server import ApiSite, HttpService
from raftkv.web.http_api import Api

__all__ = ["Api", "ApiSite", "HttpService"]
