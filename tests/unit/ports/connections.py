"""Connections to the ports of a served node, which do not wait for responses."""

from types import SimpleNamespace

import msgpack

from raftkv.protocols.handshake import Hello, Purpose, client_identity, encode_hello
from raftkv.protocols.rpc_port.rpc_messages import ERROR, RESULT
from tests.support.served_cluster import REMOTE
from tests.unit.web.api_test_case import Transport
from tests.unit.web.grpc_test_case import H2Client


def connect(protocol):
    """Connect the server's side of a connection, and return its transport."""
    transport = Transport()
    transport._lenient = True  # like a socket, it can be resumed after it was closed
    transport.connection_facts = REMOTE
    protocol.makeConnection(transport)
    return transport


class GrpcClient(H2Client):
    """A connection with HTTP/2."""

    def __init__(self, node):
        connection = node.site.buildProtocol(None)
        clock = SimpleNamespace(advance=lambda seconds: None)  # the test runs the cluster
        server = SimpleNamespace(connect=lambda _: None, connection=connection, transport=connect(connection))
        server.clock = clock
        super().__init__(server, 2**62)


class RpcClient:
    """A client's connection to the RPC port, after its hello."""

    def __init__(self, node):
        self._server = node.ports.rpc.build_connection()
        self._transport = connect(self._server)
        self.send(encode_hello(Hello(identity=client_identity(), purpose=Purpose.CLIENT)))

    def send(self, *messages):
        """Send messages, which arrive in one read."""
        self.send_bytes(b"".join(msgpack.packb(message) + b"\n" for message in messages))

    def send_bytes(self, data):
        self._server.dataReceived(data)

    def responses(self):
        """Return the elements of all responses so far, by the number of their request."""
        unpacker = msgpack.Unpacker(use_list=False)
        unpacker.feed(self._transport.value())
        return {each[1]: each[2:] for each in unpacker if each != ord("\n") and each[0] in (RESULT, ERROR)}
