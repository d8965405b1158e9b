"""Checks the commands that arrive at the RPC port.

Everything is checked here, since a malformed command in the log would stop every node. The rules for plain commands are
in :mod:`raftkv.kvstore.command_checks`; this module adds sessions, and commands that only nodes may send. The most
frequent commands take a short path, since every command of every native client is checked.
"""

from typing import Any, Final

from raftkv.config import Limits
from raftkv.errors import BadRequest, RaftKVError
from raftkv.kvstore.account_commands import check_account_command
from raftkv.kvstore.callers import Caller, CallerRuns
from raftkv.kvstore.command_checks import (
    NUMBER_LIMIT,
    CommandChecker,
    CommandLimits,
    check_number,
    checked_key,
    checked_value,
)
from raftkv.kvstore.command_table import ACCOUNT_CODES, NODE_CODES
from raftkv.kvstore.commands import (
    EXPIRE,
    EXPIRE_SESSIONS,
    FINGERPRINT_BYTES,
    FORGET_ANSWERS,
    KEEPALIVE,
    PUT,
    SESSION,
    SET_ALARM,
    SET_FEATURE_LEVEL,
)

_SESSION_TYPES: Final = (int, bytes, int, bytes, tuple)
#: The types of the elements of commands that only nodes may send, except for changes of the accounts.
_NODES_TYPES: Final = {
    EXPIRE: (int, int),
    EXPIRE_SESSIONS: (int, int),
    FORGET_ANSWERS: (int, bytes, int),
    SET_ALARM: (int, int, int, bool),
}


class CommandRules:
    """Checks commands against the limits of this node.

    :param limits: of keys, values, transactions and leases.
    :param max_client_id_bytes: of the id of a session.
    """

    def __init__(self, limits: CommandLimits | Limits | None = None, *, max_client_id_bytes: int = 256) -> None:
        self._checker = CommandChecker(limits or CommandLimits())
        self.limits = self._checker.limits
        self._max_client_id_bytes = max_client_id_bytes

    def check(self, commands: tuple[Any, ...], *, from_node: bool) -> int:
        """Check commands.

        :param from_node: whether a node sent them, which may use all commands.
        :return: the total size of all keys and values.
        :raises BadRequest: a command is malformed, or not allowed for clients.
        :raises TooLarge: a key or value is too long.
        """
        total_bytes = 0
        for command in commands:
            if type(command) is tuple and len(command) == 3:
                code, namespace, lease = command
                are_numbers = type(code) is type(namespace) is type(lease) is int
                if are_numbers and code == KEEPALIVE and namespace == 0 and 0 < lease < NUMBER_LIMIT:
                    continue
            size_bytes = self.plain_bytes(command)
            if not size_bytes:
                if type(command) is not tuple:
                    raise BadRequest(f"expected an array for a command, got {type(command).__name__}")
                size_bytes = self._check_any(command, from_node=from_node)
            total_bytes += size_bytes
        return total_bytes

    def plain_bytes(self, command: Any) -> int:
        """Return the size of a valid put without options, with or without a session; 0 for all other commands."""
        client_bytes = 0
        if type(command) is tuple and len(command) == 5:
            code, client_id, sequence, fingerprint, inner = command
            if (
                type(code) is int
                and code == SESSION
                and type(client_id) is bytes
                and 0 < len(client_id) <= self._max_client_id_bytes
                and type(sequence) is int
                and 0 <= sequence < NUMBER_LIMIT
                and type(fingerprint) is bytes
                and len(fingerprint) == FINGERPRINT_BYTES
            ):
                command = inner
                client_bytes = len(client_id)
        if type(command) is not tuple or len(command) != 4:
            return 0
        code, namespace, key, value = command
        if type(code) is int and code == PUT and type(namespace) is int and namespace == 0:
            try:
                return client_bytes + len(checked_key(key, self.limits)) + len(checked_value(value, self.limits))
            except RaftKVError:
                return 0  # the ordinary path reports it
        return 0

    def _check_any(self, command: tuple[Any, ...], *, from_node: bool) -> int:
        types = tuple(map(type, command))
        if types == _SESSION_TYPES and command[0] == SESSION:
            return self._check_session(command)
        if types[:1] == (int,) and command[0] in NODE_CODES:
            if not from_node:
                raise BadRequest("clients may not use this command")
            _check_nodes_command(command)
            return 0
        return self._checker.check(command)

    def _check_session(self, command: tuple[Any, ...]) -> int:
        _, client_id, sequence, fingerprint, inner = command
        if not 0 < len(client_id) <= self._max_client_id_bytes:
            raise BadRequest(f"client id: expected 1 to {self._max_client_id_bytes} bytes, got {len(client_id)}")
        check_number(sequence, "sequence", lowest=0)
        if len(fingerprint) != FINGERPRINT_BYTES:
            raise BadRequest(f"fingerprint: expected {FINGERPRINT_BYTES} bytes, got {len(fingerprint)}")
        return len(client_id) + self._checker.check(inner)


def checked_callers(runs: tuple[Any, ...], commands: int) -> CallerRuns:
    """Return the callers of a forwarded write with so many commands.

    :raises BadRequest: they are malformed.
    """
    for run in runs:
        if type(run) is not tuple or tuple(map(type, run)) != (tuple, int) or run[1] < 1:
            raise BadRequest("callers: expected pairs of a caller and its number of commands")
        if tuple(map(type, run[0])) != (int, str, str, str, int, bool):
            raise BadRequest("callers: expected a user, a token, an address, a namespace and a password version")
    if sum([count for _, count in runs]) != commands:
        raise BadRequest(f"callers: expected those of {commands} commands")
    return [(Caller(*caller), count) for caller, count in runs]


def _check_nodes_command(command: tuple[Any, ...]) -> None:
    if command[0] in ACCOUNT_CODES:
        check_account_command(command)
        return
    if command[0] == SET_FEATURE_LEVEL:
        raise BadRequest("the leader sets the feature level by itself, and never lowers it")
    if tuple(map(type, command)) != _NODES_TYPES.get(command[0]):
        raise BadRequest("unknown or malformed command")
    code, number = command[:2]
    if code == EXPIRE:
        check_number(number, "limit", lowest=1)
    elif code == EXPIRE_SESSIONS:
        check_number(number, "before_ms", lowest=0)
    elif code == FORGET_ANSWERS:
        check_number(command[2], "keep_bytes", lowest=0)
    elif not 0 <= number < 2**64 or not 1 <= command[2] <= 255:
        raise BadRequest(f"alarm: expected a member from 0 to 2**64 - 1 and a type from 1 to 255, found {command[1:3]}")
