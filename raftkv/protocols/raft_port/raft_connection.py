"""Receives Raft messages on a connection, whichever side has dialed it."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from raftkv.errors import ProtocolViolation
from raftkv.interfaces import Identity
from raftkv.protocols.handshake import HandshakeProtocol, Hello, Purpose, decode_hello, is_hello
from raftkv.protocols.raft_port.raft_codec import decode
from raftkv.raft.messages import InstallSnapshot, Message


class RaftConnection(HandshakeProtocol):
    """A connection of the Raft port.

    :param received: called with the sender and the Raft messages of one read.
    :param history_changed: called after the other side has repeated its hello.
    :ivar receives_raft: whether the other side may send Raft messages; subclasses set it after the handshake.
    """

    def __init__(
        self,
        *,
        received: Callable[[Identity, Sequence[Message]], None],
        history_changed: Callable[[], None],
        **handshake: Any,
    ) -> None:
        super().__init__(**handshake)
        self.receives_raft = False
        self._deliver = received
        self._history_changed = history_changed

    def repeat_hello(self) -> None:
        """Send the hello again if the history in it has changed."""
        if self.peer_hello is not None:
            self.send_hello(Purpose.RAFT)

    def messages_received(self, messages: list[Any]) -> None:
        """Handle the messages of one read; Raft messages take a short path."""
        hello = self.peer_hello
        if hello is None or not self.receives_raft:
            super().messages_received(messages)
            return
        received = []
        for message in messages:
            if is_hello(message):
                self._hello_repeated(hello, decode_hello(message).identity)
                if self.closing:
                    return
                continue
            decoded = decode(message, sender=hello.identity.node_id, to=self._identity.node_id)
            if type(decoded) is InstallSnapshot:
                # Only IncomingSnapshot creates this message, after it has stored the file. Without one, Raft would drop
                # its log.
                raise ProtocolViolation("an InstallSnapshot without a file")
            received.append(decoded)
        if received:
            self._deliver(hello.identity, received)

    def _hello_repeated(self, first: Hello, sent: Identity) -> None:
        """Take only the history from it, since the handshake has checked the rest."""
        identity = replace(first.identity, history_id=sent.history_id, founders=sent.founders)
        self.peer_hello = replace(first, identity=identity)
        self._history_changed()

    def handle_message(self, message: Any) -> None:
        """Handle a message that came in one read with the hello."""
        if not self.receives_raft:
            raise ProtocolViolation("a message on a connection on which only this node may send")
        self.messages_received([message])
