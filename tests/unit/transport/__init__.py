"""Tests of TLS, certificates and the control socket."""
