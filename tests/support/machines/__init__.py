"""Containers with real systemd, sshd and sudo, for the tests of ``raftkv deploy`` and ``install.sh``."""
