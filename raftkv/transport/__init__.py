"""What lies between a socket and a protocol: TLS, the control socket, immediate sends, and limits of connections."""
