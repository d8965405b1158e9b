"""What clients and nodes agree on about ``POST /v1/calls``, the request that concurrent calls share."""

from typing import Final

CALLS_PATH: Final = "/v1/calls"
MAX_CALLS: Final = 128  #: in one request
