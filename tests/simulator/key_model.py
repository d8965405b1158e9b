"""The sequential model of a single key, with which histories are compared.

It defines get, put and delete with their conditions, revisions and versions independently of the store. A state may be
incomplete, since the client of a write with unknown outcome does not know its revision. A later read fills the gap.
"""

from typing import Final, NamedTuple

from raftkv.kvstore.commands import ABSENT, ANY, EXISTS, OK, PRECONDITION_FAILED
from tests.simulator.history import ClientOperation, OperationOutcome


class KeyState(NamedTuple):
    """The state of one key.

    :ivar value: ``None`` if there is no key.
    :ivar revision: the mod revision; 0 if unknown.
    :ivar floor: every later write of the key has a larger revision than this.
    :ivar version: number of writes since the key was created.
    :ivar created: the create revision; 0 if unknown.
    """

    value: bytes | None
    revision: int
    floor: int
    version: int
    created: int


EMPTY: Final = KeyState(None, 0, 0, 0, 0)


def step(state: KeyState, operation: ClientOperation, revision_hint: int = 0) -> KeyState | None:
    """Apply one operation.

    :param revision_hint: revision of a write without a result, if a reader has seen it; 0 otherwise.
    :return: the next state; ``None`` if the operation cannot have had its result in this state, or if its outcome is
        unknown and it would change nothing.
    """
    if operation.kind == "get":
        return _step_get(state, operation)
    if operation.outcome is OperationOutcome.UNKNOWN:
        return _step_unknown(state, operation, revision_hint)
    result = operation.result
    if result is None:
        raise ValueError(f"an answered write needs a result: {operation}")
    if result[0] == PRECONDITION_FAILED:
        return _step_refused(state, operation.expect, result[1])
    if result[0] != OK:
        return None
    if operation.kind == "delete" and not result[2]:
        return state if state.value is None and operation.expect in (ANY, ABSENT) and result[1] >= state.floor else None
    met = _condition_met(state, operation.expect)
    if met is None or result[1] <= met.floor or (operation.kind == "delete" and met.value is None):
        return None
    return _written(met, operation, result[1], result[1])


def _step_get(state: KeyState, operation: ClientOperation) -> KeyState | None:
    record = operation.record
    if record is None:
        return state if state.value is None else None
    value, created, revision, version, _ = record
    if state.value != value or state.version != version or (state.created and state.created != created):
        return None
    known = _with_revision(state, revision)
    if known is None or created > revision or (version == 1 and created != revision):
        return None
    return known._replace(created=created)


def _step_unknown(state: KeyState, operation: ClientOperation, revision_hint: int) -> KeyState | None:
    met = _condition_met(state, operation.expect)
    if met is None or (operation.kind == "delete" and met.value is None):
        return None
    if revision_hint and revision_hint <= met.floor:
        return None
    return _written(met, operation, revision_hint, revision_hint or met.floor + 1)


def _step_refused(state: KeyState, expect: int, mod_revision: int) -> KeyState | None:
    if mod_revision == 0:  # there was no key, but the condition required one
        return state if state.value is None and expect not in (ANY, ABSENT) else None
    if state.value is None or expect in (ANY, EXISTS, mod_revision):
        return None
    return _with_revision(state, mod_revision)


def _condition_met(state: KeyState, expect: int) -> KeyState | None:
    """Return the state with what a successful condition implies; ``None`` if it cannot have succeeded."""
    if expect == ANY:
        return state
    if expect == ABSENT:
        return state if state.value is None else None
    if state.value is None:
        return None
    return state if expect == EXISTS else _with_revision(state, expect)


def _with_revision(state: KeyState, revision: int) -> KeyState | None:
    """Return the state with this mod revision; ``None`` if that is impossible."""
    if state.revision:
        return state if state.revision == revision else None
    if revision < state.floor:
        return None
    created = revision if state.version == 1 else state.created
    return state._replace(revision=revision, floor=revision, created=created)


def _written(state: KeyState, operation: ClientOperation, revision: int, floor: int) -> KeyState:
    if operation.kind == "delete":
        return KeyState(None, 0, floor, 0, 0)
    created = state.created if state.value is not None else revision
    return KeyState(operation.value, revision, floor, state.version + 1, created)


def revision_taken(operation: ClientOperation) -> int:
    """Return the revision that a write has created; 0 if there is none, or it is unknown."""
    result = operation.result
    if result is None or result[0] != OK or (operation.kind == "delete" and not result[2]):
        return 0
    return int(result[1])
