"""Logs that a node refuses requests at one of its limits. Otherwise only the refused clients would know."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, TypeVar

from twisted.logger import Logger

_Refusal = TypeVar("_Refusal", bound=Exception | str)

_SETTING: Final = re.compile(r"limits\.\w+|max_watches|limit of open files")
_LOG_SECONDS: Final = 60.0


class LimitLog:
    """Writes at most one warning a minute for each limit.

    :param seconds: the reactor's clock.
    """

    _log = Logger()

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._quiet_until: dict[str, float] = {}

    def noted(self, refusal: _Refusal) -> _Refusal:
        """Log a refusal if its text names a limit, and return it."""
        found, now = _SETTING.search(reason := str(refusal)), self._seconds()
        if found and now >= self._quiet_until.get(found[0], now):
            self._quiet_until[found[0]] = now + _LOG_SECONDS
            self._log.warn("reached a limit: {reason}", reason=reason, setting=found[0])
        return refusal
