"""Finds the addresses of nodes in DNS, etcd or Consul, and registers a node there.

All calls block, so that nodes, every client and the command share them, in a thread. An address is only a hint:
:mod:`raftkv.membership` asks which node answers there.
"""

from raftkv.common.discovery.source_model import AddressSource, SourceAccess, SourceName


def open_source(name: SourceName, access: SourceAccess) -> AddressSource:
    """Return a source, without contacting it. Only the libraries that it needs are imported."""
    if name.kind == "dns":
        from raftkv.common.discovery.dns_source import DnsSource

        return DnsSource(name, access)
    from raftkv.common.discovery.registry_sources import ConsulSource, EtcdSource

    return EtcdSource(name, access) if name.kind == "etcd" else ConsulSource(name, access)
