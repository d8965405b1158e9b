"""Recognizes that a client of etcd's API compacts the history, as Kubernetes does every five minutes.

Two sessions remember its calls, with the revision as the sequence number. Sessions are replicated and in snapshots,
take no revision, and expire by themselves.

An apiserver makes its second call only 15 minutes after its start, so Kubernetes is also recognized by one of its keys.
"""

from typing import TYPE_CHECKING, Final

from raftkv.kvstore import commands
from raftkv.kvstore.commands import Command
from raftkv.kvstore.overlay import BaseUnreadable

if TYPE_CHECKING:
    from raftkv.kvstore.store import Store

REGULAR_MS: Final = 15 * 60_000  #: longest interval between the calls of a client that compacts regularly

_ANY_CALL: Final = b"raftkv: compaction for etcd"
_REPEATED_CALL: Final = b"raftkv: repeated compaction for etcd"
_KUBERNETES_KEY: Final = b"/registry/namespaces/kube-system"  # created at the first start, and cannot be deleted


def last_revision(store: Store) -> int:
    """Return the revision up to which a client has compacted; -1 if none is remembered."""
    return store.session_position(_ANY_CALL)[0]


def is_expected(store: Store, now_ms: int) -> bool:
    """Return whether the last call was recent and had followed another one, or the store is that of Kubernetes."""
    try:
        return _is_recent(store, _REPEATED_CALL, now_ms) or store.get(_KUBERNETES_KEY) is not None
    except BaseUnreadable:
        return True  # keep the history; the node is about to replace its state


def remembered_compaction(store: Store, revision: int, fingerprint: bytes) -> list[Command]:
    """Return the commands for a client's compaction. The first has its result.

    :param fingerprint: random, so that another call for this revision gets ``SEQUENCE_REUSED`` instead of this result.
    """
    names = (_ANY_CALL, _REPEATED_CALL) if _is_recent(store, _ANY_CALL, store.cluster_time_ms) else (_ANY_CALL,)
    return [(commands.SESSION, name, revision, fingerprint, commands.compact(revision)) for name in names]


def _is_recent(store: Store, name: bytes, now_ms: int) -> bool:
    sequence, last_write_ms = store.session_position(name)
    return sequence >= 0 and now_ms - last_write_ms <= REGULAR_MS
