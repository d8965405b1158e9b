"""What is known about the other side of a connection, apart from what it sends. Protocols decide what that allows."""

from dataclasses import dataclass
from typing import Any, Final

from raftkv.common.host_port import is_loopback

USER_URI: Final = "raftkv:user:"  #: followed by the user's name, in a certificate of ``raftkv certs user``
OTHER_MACHINES_NEED_TLS: Final = (
    "this node serves other machines only with TLS; give it the setting tls.dir, or waive TLS with tls.mode: plaintext"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectionFacts:
    """The other side of one connection. The facts do not change; a connection that loses one is closed.

    :ivar host: its IP address; ``unix`` on the control socket.
    :ivar is_control: it uses the control socket, and is the node's user or root.
    :ivar is_own_address: it has the address of this side of the socket, as a client on this machine does.
    :ivar has_certificate: it has shown a verified certificate, whatever that names.
    :ivar user_names: the names in its verified certificate, such as ``uri:raftkv:user:alice``, ``dns:ci.example``
        (in lower case) and ``cn:Job``. Empty for a member's certificate, which identifies no user.
    :ivar member_ids: the members that its verified certificate names.
    :ivar is_any_member: it has the certificate that all members share.
    """

    host: str = "-"
    is_tls: bool = False
    is_control: bool = False
    is_own_address: bool = False
    has_certificate: bool = False
    user_names: tuple[str, ...] = ()
    member_ids: tuple[str, ...] = ()
    is_any_member: bool = False

    @property
    def is_local(self) -> bool:
        """Whether the other side is on this machine."""
        return self.is_control or self.is_own_address or is_loopback(self.host)

    @property
    def has_member_certificate(self) -> bool:
        """Whether it has the certificate of a member."""
        return self.is_any_member or bool(self.member_ids)

    def reason_to_refuse_member(self, node_id: str) -> str:
        """Return why the other side cannot be this member; empty if it can.

        Without TLS, any node id is accepted: another machine gets such a connection only if ``tls.mode`` allows it.
        """
        if not self.is_tls or self.is_any_member or node_id in self.member_ids:
            return ""
        found = ", ".join(self.member_ids or self.user_names)
        got = f"that of {found[:200]!r}" if found else "none"
        return f"expected the certificate of member {node_id[:64]!r} (tls.nodeName), got {got}"


def facts_of(transport: Any) -> ConnectionFacts:
    """Return the facts of any transport. They are complete when its protocol has received data, not before."""
    facts: ConnectionFacts | None = getattr(transport, "connection_facts", None)
    return facts or ConnectionFacts(host=host_of(transport))


def socket_facts(transport: Any) -> ConnectionFacts:
    """Return the facts of a connected socket without TLS."""
    return ConnectionFacts(host=host_of(transport), is_own_address=transport.getPeer().host == transport.getHost().host)


def host_of(transport: Any) -> str:
    """Return the IP address of the other side; that of an IPv4 client also if the port listens on IPv6."""
    host = str(getattr(transport.getPeer(), "host", "-"))
    return host.removeprefix("::ffff:") if "." in host else host
