"""Sorts the errors by what ends them. ``lead``, ``observe``, ``register`` and ``cache`` decide by this table.

The retries within a single call are decided in :mod:`raftkv.client.routing.retry`.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final

from raftkv import errors
from raftkv.client import results
from raftkv.client.routing.retry import worth_retrying


class Remedy(Enum):
    """What ends an error."""

    TIME = auto()  #: an outage, or a lost history: a later attempt can succeed
    OPERATOR = auto()  #: a refusal that lasts until an operator frees space or raises a limit
    ACCESS = auto()  #: needs an operator; at the start it probably shows wrong credentials or a wrong address
    PROGRAM = auto()  #: only another request, or the program's own handling


_SORTED: Final[Mapping[Remedy, tuple[type[errors.RaftKVError], ...]]] = {
    Remedy.TIME: (
        errors.AnswerNotKept,
        errors.Compacted,
        errors.DigestTie,
        errors.Fenced,
        errors.FutureRevision,
        errors.LimitReached,
        errors.NodeAlone,
        errors.NoLeader,
        errors.NotLeader,
        errors.OutcomeUnknown,
        errors.Overflow,
        errors.Overloaded,
        errors.OverloadTimeout,
        errors.ProposalDropped,
        errors.Removed,
        errors.RequestTimeout,
        errors.SequenceReused,
        errors.SequenceTooOld,
        errors.ShuttingDown,
        errors.StateBehind,
        errors.WriteTimeout,
        results.NotReached,
        results.StaleCache,
    ),
    Remedy.OPERATOR: (
        errors.DiskFull,
        errors.QuotaExceeded,
        errors.ShareExceeded,
        errors.SnapshotFailed,
    ),
    Remedy.ACCESS: (
        errors.AnonymousRefused,
        errors.Forbidden,
        errors.MissingRight,
        errors.NotFound,  # such as the client's namespace
        errors.TlsRequired,
        errors.Unauthenticated,
        results.CertificateRefused,
        results.DifferentClusters,
        results.UnexpectedAnswer,
        results.UnexpectedWriteAnswer,
    ),
    Remedy.PROGRAM: (
        errors.BadRequest,
        errors.Conflict,
        errors.KeyNotFound,
        errors.LeaseNotFound,
        errors.LockHeld,
        errors.LockNotHeld,
        errors.MethodNotAllowed,
        errors.PreconditionFailed,
        errors.TooLarge,
        errors.UnsupportedMediaType,
        results.ClientClosed,
        results.FenceLost,
        results.SemaphoreFull,
        results.ValueNotText,
    ),
}
#: Every class of error that a client can raise.
REMEDIES: Final[Mapping[type, Remedy]] = {kind: remedy for remedy, kinds in _SORTED.items() for kind in kinds}


def remedy_of(error: BaseException) -> Remedy:
    """Return what ends an error. A program's own subclass counts as its base class."""
    if isinstance(error, results.UnexpectedAnswer) and worth_retrying(error):
        return Remedy.TIME  # the response of a proxy whose node is unavailable
    return next((REMEDIES[kind] for kind in type(error).__mro__ if kind in REMEDIES), Remedy.PROGRAM)


def is_refusal(error: Exception) -> bool:
    """Return whether an error, or its cause, lasts until an operator acts."""
    return any(remedy_of(each) in (Remedy.OPERATOR, Remedy.ACCESS) for each in (error, error.__cause__) if each)
