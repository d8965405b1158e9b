"""Sends raw bytes and frames to the ports of a real process."""

import socket
from typing import Any

import msgpack


def frame(*message: object) -> bytes:
    """Return a message of the RPC port or the Raft port."""
    return bytes(msgpack.packb(message)) + b"\n"


def hello(purpose: str, cluster_id: str = "", node_id: str = "") -> bytes:
    """Return the first message."""
    return frame(0, "raftkv", 5, 5, purpose, cluster_id, node_id, "0" * 32, "", "", "", 2)


def ask(connection: socket.socket, data: bytes) -> Any:
    """Send a message, and return the short answer."""
    connection.sendall(data)
    return msgpack.unpackb(connection.recv(16384)[:-1])
