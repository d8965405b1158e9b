"""Who the other side of an RPC connection is, and which calls it may use."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred

from raftkv.access.authorizer import Authorizer, RouteRight, firing
from raftkv.access.caller_access import Access
from raftkv.access.credentials import NO_CREDENTIALS, Credentials
from raftkv.errors import BadRequest, Forbidden, RaftKVError
from raftkv.interfaces import Command, Result
from raftkv.kvstore.account_commands import check_name
from raftkv.kvstore.callers import DEFAULT_NAMESPACE
from raftkv.protocols.handshake import NEWEST_REFUSED, VERSION
from raftkv.protocols.rpc_port.rpc_calls import Call, CallArguments
from raftkv.transport.connection_facts import ConnectionFacts

LOGIN: Final = "login"
#: The calls that clients may use, with their rights. Besides them there are ``login``, the reads of the store, and
#: ``join``, since a node that joins is still a client. All other calls, also those of later versions, are for members.
CLIENT_CALLS: Final[Mapping[str, RouteRight]] = {"leader": "login", "cluster": "monitor", "status": "monitor"}

_LOGIN_ARGUMENTS: Final = ("token", "user", "password", "namespace")


class RpcLogin:
    """The credentials of one connection: those of its last ``login``, or else its certificate.

    :param node_id: the member that the other side claims to be; ``None`` for a client.
    :param version: the highest protocol version that the other side offers.
    :ivar access: the store as these credentials may use it.
    """

    def __init__(self, authorizer: Authorizer, peer: ConnectionFacts, node_id: str | None, version: int) -> None:
        self.access = authorizer.access_of(peer)
        self._authorizer = authorizer
        self._peer = peer
        self._node_id = node_id
        self._version = version
        self._credentials = NO_CREDENTIALS

    @property
    def is_member(self) -> bool:
        """Whether the other side is accepted as a member."""
        if self._node_id is None:
            return False
        try:
            self._authorizer.admit_member(self._peer, self._node_id)
        except RaftKVError:
            return False
        return True

    def write_as_member(
        self, commands: Sequence[Command], done: Callable[[Sequence[Result] | RaftKVError], None], **options: Any
    ) -> None:
        """Write for a member, which may name the callers, with the options of ``IKeyValue.write``."""
        try:
            key_value = self._authorizer.admit_member(self._peer, self._node_id or "")
        except RaftKVError as refusal:
            done(refusal)
        else:
            key_value.write(commands, done, **options)

    def call(self, name: str, call: Call, arguments: Mapping[str, Any]) -> object:
        """Run a call if the other side may use it."""
        if self._node_id is not None:
            self._authorizer.admit_member(self._peer, self._node_id)
        elif name in CLIENT_CALLS:
            return self._admit(CLIENT_CALLS[name], name).addCallback(lambda _: call(arguments))
        elif name == "join":
            self._authorizer.admit_member(self._peer, str(arguments.get("id")))
            if self._version < VERSION:  # the handshake has taken it for a client
                raise BadRequest(f"raftkv {NEWEST_REFUSED} or older cannot join; upgrade that node")
        else:
            raise Forbidden(f"clients may not use the call {name!r}")
        return call(arguments)

    def log_in(
        self, found: Mapping[str, Any], *, is_idle: bool, has_left: Callable[[], bool] = bool
    ) -> Deferred[dict[str, Any]]:
        """Use other credentials for all later requests. Wrong ones stay in force too, and do not become ``anonymous``.

        :param is_idle: whether no other request is pending.
        """
        token, user, password, namespace = map(CallArguments(found, _LOGIN_ARGUMENTS).text, _LOGIN_ARGUMENTS)
        namespace = namespace or DEFAULT_NAMESPACE
        check_name(namespace, "namespace")
        if token and (user or password):
            raise BadRequest("token: cannot be combined with user and password")
        if namespace != self.access.rights.namespace_name and not is_idle:
            raise BadRequest("namespace: cannot be changed while requests are pending")
        credentials = self._credentials = Credentials(token.encode(), user, password)
        self.access = self._authorizer.access_of(self._peer, credentials, namespace)

        def admitted(access: Access) -> dict[str, Any]:
            if self._credentials is credentials:
                self.access = access
            return {"user": access.rights.tally.user}

        return self._admit("login", LOGIN, has_left).addCallback(admitted)

    def _admit(self, right: RouteRight, action: str, has_left: Callable[[], bool] = bool) -> Deferred[Access]:
        admitted: Deferred[Access] = Deferred()
        namespace = self.access.rights.namespace_name
        self._authorizer.admit(
            self._peer,
            self._credentials,
            right,
            firing(admitted),
            namespace=namespace,
            action=action,
            has_left=has_left,
        )
        return admitted
