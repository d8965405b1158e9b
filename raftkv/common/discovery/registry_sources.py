"""The sources with which nodes register themselves: etcd, through its JSON gateway, and an agent of Consul."""

import json
from base64 import b64decode, b64encode
from typing import Any, Final

from raftkv.common.discovery.source_model import (
    NodeEntry,
    PortName,
    SourceAccess,
    SourceFailed,
    SourceName,
    usable_addresses,
)
from raftkv.common.discovery.source_requests import SourceRefused, read_credentials, reading_response, request_json
from raftkv.common.host_port import join_address

LEASE_SECONDS: Final = 30


class EtcdSource:
    """The keys ``PREFIX/members/NODEID``, each with a lease of its node."""

    def __init__(self, name: SourceName, access: SourceAccess) -> None:
        self._name = name
        self._access = access
        self._folder = f"{name.name}/members"
        self._token = ""
        self._lease = ""

    @reading_response()
    def addresses(self, port: PortName, default_port: int) -> tuple[str, ...]:
        """Return one field of each value."""
        found = self._post("kv/range", key=_encoded(f"{self._folder}/"), range_end=_encoded(f"{self._folder}0"))
        return usable_addresses(_field(b64decode(record.get("value", "")), port) for record in found.get("kvs", ()))

    @reading_response()
    def register(self, entry: NodeEntry) -> None:
        """Renew the lease. The key is written only if necessary, since etcd keeps each revision."""
        if not self._lease or int(self._post("lease/keepalive", ID=self._lease)["result"].get("TTL", 0)) <= 0:
            self._lease = self._post("lease/grant", TTL=LEASE_SECONDS)["ID"]
        key, value = _encoded(f"{self._folder}/{entry.node_id}"), _encoded(json.dumps(entry.addresses))
        stored = self._post("kv/range", key=key).get("kvs", ())
        if [(record.get("value"), record.get("lease")) for record in stored] != [(value, self._lease)]:
            self._post("kv/put", key=key, value=value, lease=self._lease)

    @reading_response()
    def deregister(self) -> None:
        """Revoke the lease, which keeps a key that a later process has written."""
        lease, self._lease = self._lease, ""
        if lease:
            self._post("lease/revoke", ID=lease)

    def _post(self, method: str, **document: object) -> Any:
        if self._token:
            try:
                return self._send(method, document, self._token)
            except SourceFailed as error:
                self._token = ""  # it may have expired
                if not isinstance(error, SourceRefused):
                    raise
        token = ""
        if credentials := read_credentials(self._access.token_file, "etcd"):
            user, _, password = credentials.partition(":")
            try:
                login = self._send("auth/authenticate", {"name": user, "password": password})
                token = self._token = str(login["token"])
            except SourceRefused as refusal:
                if "authentication is not enabled" not in str(refusal):  # the file may be set before etcd is closed
                    raise
        return self._send(method, document, token)

    def _send(self, method: str, document: object, token: str = "") -> Any:
        headers = {"Authorization": token} if token else {}
        return request_json(self._name, self._access, "POST", f"/v3/{method}", document, headers)


def _encoded(text: str) -> str:
    return b64encode(text.encode()).decode()


def _field(value: bytes, name: str) -> object:
    """Return a field of a JSON object; the whole value, for the error, if there is no such field."""
    try:
        return json.loads(value)[name]
    except ValueError, LookupError, TypeError, RecursionError:
        return value


class ConsulSource:
    """The instances of a service. The port of an instance is the HTTP port, and its metadata has all addresses."""

    def __init__(self, name: SourceName, access: SourceAccess) -> None:
        self._name = name
        self._access = access
        self._registered: NodeEntry | None = None

    @reading_response()
    def addresses(self, port: PortName, default_port: int) -> tuple[str, ...]:
        """Return the addresses of the healthy instances, including those that another program has registered."""
        found = []
        for instance in self._request("GET", f"health/service/{self._name.name}?passing=true"):
            service = instance["Service"]
            host = service.get("Address") or instance["Node"]["Address"]
            number = (port == "http" and service.get("Port")) or default_port
            found.append((service.get("Meta") or {}).get(port) or join_address(host, number))
        if not found:  # Consul filters its answer instead of refusing it
            raise SourceFailed(
                f"it lists no nodes; with ACLs, the token needs read on the service {self._name.name}, and "
                'node_prefix "" {policy = "read"}'
            )
        return usable_addresses(found)

    def register(self, entry: NodeEntry) -> None:
        """Register the instance, unless the agent has it: a registration restarts the check."""
        if entry == self._registered and self._is_known(entry):
            return
        host, _, port = entry.addresses["http"].rpartition(":")
        request = {
            "HTTP": f"{'https' if entry.has_tls else 'http'}://{entry.addresses['http']}/health/live",
            "TLSSkipVerify": entry.has_tls,  # the agent may lack the cluster's CA, and the response has no data
        }
        check = {
            # By default, an agent presents no certificate in its checks. A connection also succeeds to a frozen node.
            **({"TCP": entry.addresses["http"]} if entry.requires_client_cert else request),
            "Interval": "5s",
            "Timeout": "3s",
            "Status": "passing",
            "DeregisterCriticalServiceAfter": "10m",
        }
        instance = {"ID": self._id_of(entry), "Name": self._name.name, "Address": host.strip("[]"), "Port": int(port)}
        self._request("PUT", "agent/service/register", {**instance, "Meta": entry.addresses, "Check": check})
        self._registered = entry

    def deregister(self) -> None:
        """Remove the instance, unless a later process has replaced it."""
        entry, self._registered = self._registered, None
        if entry is not None and self._is_known(entry):
            self._request("PUT", f"agent/service/deregister/{self._id_of(entry)}")

    @reading_response()
    def _is_known(self, entry: NodeEntry) -> bool:
        try:
            return bool(self._request("GET", f"agent/service/{self._id_of(entry)}").get("Meta") == entry.addresses)
        except SourceRefused:
            return False

    def _id_of(self, entry: NodeEntry) -> str:
        return f"{self._name.name}-{entry.node_id}"

    def _request(self, method: str, path: str, document: object = None) -> Any:
        token = read_credentials(self._access.token_file, "consul")
        headers = {"X-Consul-Token": token} if token else {}
        return request_json(self._name, self._access, method, f"/v1/{path}", document, headers)
