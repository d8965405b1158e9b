"""Finds nodes by SRV records, or else by the A and AAAA records of a name."""

from __future__ import annotations

import socket
from typing import Any

import dns.exception
import dns.name
import dns.resolver

from raftkv.discovery.source_model import (
    PortName,
    SourceAccess,
    SourceFailed,
    SourceName,
    join_address,
    split_address,
    usable_addresses,
)


class DnsSource:
    """A domain. If the source names a server, that server also resolves the hosts, which the system may not know."""

    def __init__(self, name: SourceName, access: SourceAccess) -> None:
        self._domain, self._port = split_address(name.name)
        self._server, self._server_port = name.server
        self._access = access

    def addresses(self, port: PortName, default_port: int) -> tuple[str, ...]:
        """Return the targets of ``_PORT._tcp.NAME``, or else the addresses of NAME."""
        try:
            return self._look_up(f"_{port}._tcp.{self._domain}", self._port or default_port)
        except dns.exception.Timeout:
            raise SourceFailed(f"no answer within {self._access.timeout_seconds:g} s") from None
        except (dns.exception.DNSException, OSError) as error:
            raise SourceFailed(str(error)) from None

    def _look_up(self, service: str, default_port: int) -> tuple[str, ...]:
        try:
            answer = self._query(service, "SRV")
        except (dns.resolver.NoNameservers, dns.resolver.NoResolverConfiguration):
            answer = ()  # the server of an isolated container network fails for all names but those of containers
        if not answer:
            if self._access.stays_in_domain:
                return (join_address(self._domain.rstrip("."), default_port),)
            return self._resolved([(self._domain, default_port)])
        records = [record for record in answer if record.target != dns.name.root]
        if self._access.stays_in_domain:
            domain = answer.qname.parent().parent()  # as it was asked: with the search domain, and before any CNAME
            records = [record for record in records if record.target.is_subdomain(domain)]
            if not records:
                raise SourceFailed(f"all targets of {service} are outside of this domain; to use them, give a CA")
        targets = usable_addresses(f"{record.target.to_text(omit_final_dot=True)}:{record.port}" for record in records)
        if self._server and not self._access.stays_in_domain:
            return self._resolved([split_address(target) for target in targets])
        return targets

    def _resolved(self, targets: list[tuple[str, int]]) -> tuple[str, ...]:
        return usable_addresses(join_address(each, port) for host, port in targets for each in self._ip_addresses(host))

    def _ip_addresses(self, host: str) -> list[str]:
        if self._server:
            return [record.address for kind in ("A", "AAAA") for record in self._query(host, kind)]
        return [str(found[4][0]) for found in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]

    def _query(self, name: str, kind: str) -> Any:
        """Return the records of a name; an empty tuple if there are none."""
        resolver = dns.resolver.Resolver(configure=not self._server)
        if self._server:
            resolver.nameservers, resolver.port = [self._server], self._server_port
        try:
            return resolver.resolve(name, kind, search=not self._server, lifetime=self._access.timeout_seconds)
        except (dns.resolver.NXDOMAIN, dns.resolver.NoAnswer):
            return ()
