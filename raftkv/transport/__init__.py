"""What lies between a socket and a protocol: TLS, certificates, and the control socket."""
