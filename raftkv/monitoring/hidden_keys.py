"""Removes the names of keys from the log events of an encrypted node.

A line can name a key in four ways: in the field ``key``, as the ``repr`` of bytes, in quotes in the message of an
exception, or in a missing right. The field ``route`` is exempt, since the access log exists to show the paths.
"""

import re
from collections.abc import Callable
from typing import Final

from twisted.logger import ILogObserver, LogEvent, Logger
from twisted.python.failure import Failure
from twisted.python.reflect import safe_str
from zope.interface import implementer

from raftkv.errors import ConfigurationError, MissingRight

_HIDDEN: Final = "-"
_QUOTED: Final = r"""(['"])(?:\\.|(?!\1).)*\1?"""  # a shortened text has no closing quote
_BYTES_LITERAL: Final = re.compile(rf"(?<!\w[./-])\bb{_QUOTED}")  # not the end of a name such as 'kv-b'
_ANY_LITERAL: Final = re.compile(rf"(?<!\w)b?{_QUOTED}")


@implementer(ILogObserver)
class KeyHidingObserver:
    """Passes events on, without the names of keys while the node is encrypted. The process's log has one."""

    def __init__(self, is_encrypted: Callable[[], bool], observer: ILogObserver) -> None:
        self._is_encrypted = is_encrypted
        self._observer = observer

    def __call__(self, event: LogEvent) -> None:
        if self._is_encrypted():
            event = {name: _field_without_keys(name, value) for name, value in event.items()}
        self._observer(event)


def hiding_keys(log: Logger, is_encrypted: bool) -> Logger:
    """Return a logger for a line that names keys on purpose: an embedded node does not use the process's observer."""
    return Logger(log.namespace, observer=KeyHidingObserver(lambda: is_encrypted, log.observer))


def without_keys(text: str) -> str:
    """Return a text without the ``repr`` of any bytes."""
    return _BYTES_LITERAL.sub(_HIDDEN, text)


def _field_without_keys(name: str, value: object) -> object:
    if name == "route":
        return value
    if name == "key" or isinstance(value, (bytes, bytearray)):
        return _HIDDEN
    if isinstance(value, Failure):
        return _FailureWithoutKeys(value)
    if isinstance(value, BaseException):
        return _message_without_keys(value)
    if isinstance(value, (str, list, tuple, dict)):
        text = safe_str(value)
        return value if (hidden := without_keys(text)) == text else hidden
    return value


def _message_without_keys(error: object) -> str:
    if isinstance(error, MissingRight) and error.needs and "namespace" in error.needs:
        return f"the request needs the right {error.needs['right']} in the namespace {error.needs['namespace']}"
    if isinstance(error, (OSError, ConfigurationError)):  # these quote paths and settings
        return without_keys(safe_str(error))
    return _ANY_LITERAL.sub(_HIDDEN, safe_str(error))


class _FailureWithoutKeys:
    """The part of a ``Failure`` that Twisted's formatters use."""

    def __init__(self, failure: Failure) -> None:
        self._failure = failure

    def __str__(self) -> str:
        return _message_without_keys(self._failure.value)

    def getTraceback(self) -> str:
        """Return the frames, the class of the exception and its message."""
        return self._failure.getTraceback().replace(f": {safe_str(self._failure.value)}\n", f": {self}\n")
