"""The messages and methods of etcd's v3 API, for gRPC and for the JSON gateway.

The protobuf classes are created from this table at import, so no generated code has to match the installed library.
"""

from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Final

from raftkv.config import Limits
from raftkv.etcd.protobuf_schema import MessageType, message_types
from raftkv.kvstore.command_checks import strict_operations

RANGE_STREAM: Final = "/etcdserverpb.KV/RangeStream"  #: has a stream of responses, but is a read that ends by itself
PREFIX_BYTES: Final = 5  #: of a message in gRPC: whether it is compressed, and its length
SMALL_REQUEST_BYTES: Final = 16 * 1024  #: every method accepts this size
FIELDS_PER_OPERATION: Final = 128  #: more than any valid transaction has, for each operation that is allowed
_OPERATION_BYTES: Final = 1024  # likewise for its size without keys and values


class SortOrder(IntEnum):
    """The order of the keys of a range."""

    NONE = 0
    ASCEND = 1
    DESCEND = 2


class SortTarget(IntEnum):
    """The field by which a range is sorted."""

    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4


class CompareResult(IntEnum):
    """The operator of a comparison."""

    EQUAL = 0
    GREATER = 1
    LESS = 2
    NOT_EQUAL = 3


class CompareTarget(IntEnum):
    """The field that a comparison reads."""

    VERSION = 0
    CREATE = 1
    MOD = 2
    VALUE = 3
    LEASE = 4


class EventType(IntEnum):
    """The kind of change that a watch reports."""

    PUT = 0
    DELETE = 1


class FilterType(IntEnum):
    """The events that a watch omits."""

    NOPUT = 0
    NODELETE = 1


class AlarmAction(IntEnum):
    """Whether a request lists, raises or clears alarms."""

    GET = 0
    ACTIVATE = 1
    DEACTIVATE = 2


class AlarmType(IntEnum):
    """The alarms that etcd knows."""

    NONE = 0
    NOSPACE = 1
    CORRUPT = 2


class ServingStatus(IntEnum):
    """The result of gRPC's health check."""

    UNKNOWN = 0
    SERVING = 1
    NOT_SERVING = 2


class PermissionType(IntEnum):
    """The access that a role has to a range."""

    READ = 0
    WRITE = 1
    READWRITE = 2


_ENUMS: Final = (
    SortOrder,
    SortTarget,
    CompareResult,
    CompareTarget,
    EventType,
    FilterType,
    AlarmAction,
    AlarmType,
    PermissionType,
    ServingStatus,
)
_HEADER: Final = "1 header ResponseHeader"

_FIELDS: Final = {
    "Empty": "",
    "ResponseHeader": "1 cluster_id uint64, 2 member_id uint64, 3 revision int64, 4 raft_term uint64",
    # Keys
    "KeyValue": """1 key bytes, 2 create_revision int64, 3 mod_revision int64, 4 version int64, 5 value bytes,
        6 lease int64""",
    "RangeRequest": """1 key bytes, 2 range_end bytes, 3 limit int64, 4 revision int64, 5 sort_order SortOrder,
        6 sort_target SortTarget, 7 serializable bool, 8 keys_only bool, 9 count_only bool, 10 min_mod_revision int64,
        11 max_mod_revision int64, 12 min_create_revision int64, 13 max_create_revision int64""",
    "RangeResponse": f"{_HEADER}, 2 kvs KeyValue[], 3 more bool, 4 count int64",
    "RangeStreamResponse": "1 range_response RangeResponse",
    "PutRequest": "1 key bytes, 2 value bytes, 3 lease int64, 4 prev_kv bool, 5 ignore_value bool, 6 ignore_lease bool",
    "PutResponse": f"{_HEADER}, 2 prev_kv KeyValue",
    "DeleteRangeRequest": "1 key bytes, 2 range_end bytes, 3 prev_kv bool",
    "DeleteRangeResponse": f"{_HEADER}, 2 deleted int64, 3 prev_kvs KeyValue[]",
    "CompactionRequest": "1 revision int64, 2 physical bool",
    "CompactionResponse": _HEADER,
    # Transactions
    "Compare": """1 result CompareResult, 2 target CompareTarget, 3 key bytes, 4 target_union.version int64,
        5 target_union.create_revision int64, 6 target_union.mod_revision int64, 7 target_union.value bytes,
        8 target_union.lease int64, 64 range_end bytes""",
    "RequestOp": """1 request.request_range RangeRequest, 2 request.request_put PutRequest,
        3 request.request_delete_range DeleteRangeRequest, 4 request.request_txn TxnRequest""",
    "ResponseOp": """1 response.response_range RangeResponse, 2 response.response_put PutResponse,
        3 response.response_delete_range DeleteRangeResponse, 4 response.response_txn TxnResponse""",
    "TxnRequest": "1 compare Compare[], 2 success RequestOp[], 3 failure RequestOp[]",
    "TxnResponse": f"{_HEADER}, 2 succeeded bool, 3 responses ResponseOp[]",
    # Watches
    "Event": "1 type EventType, 2 kv KeyValue, 3 prev_kv KeyValue",
    "WatchCreateRequest": """1 key bytes, 2 range_end bytes, 3 start_revision int64, 4 progress_notify bool,
        5 filters FilterType[], 6 prev_kv bool, 7 watch_id int64, 8 fragment bool""",
    "WatchCancelRequest": "1 watch_id int64",
    "WatchProgressRequest": "",
    "WatchRequest": """1 request_union.create_request WatchCreateRequest,
        2 request_union.cancel_request WatchCancelRequest, 3 request_union.progress_request WatchProgressRequest""",
    "WatchResponse": f"""{_HEADER}, 2 watch_id int64, 3 created bool, 4 canceled bool, 5 compact_revision int64,
        6 cancel_reason string, 7 fragment bool, 11 events Event[]""",
    # Leases
    "LeaseGrantRequest": "1 TTL int64, 2 ID int64",
    "LeaseGrantResponse": f"{_HEADER}, 2 ID int64, 3 TTL int64, 4 error string",
    "LeaseRevokeRequest": "1 ID int64",
    "LeaseRevokeResponse": _HEADER,
    "LeaseKeepAliveRequest": "1 ID int64",
    "LeaseKeepAliveResponse": f"{_HEADER}, 2 ID int64, 3 TTL int64",
    "LeaseTimeToLiveRequest": "1 ID int64, 2 keys bool",
    "LeaseTimeToLiveResponse": f"{_HEADER}, 2 ID int64, 3 TTL int64, 4 grantedTTL int64, 5 keys bytes[]",
    "LeaseStatus": "1 ID int64",
    "LeaseLeasesRequest": "",
    "LeaseLeasesResponse": f"{_HEADER}, 2 leases LeaseStatus[]",
    # Members and maintenance
    "Member": "1 ID uint64, 2 name string, 3 peerURLs string[], 4 clientURLs string[], 5 isLearner bool",
    "MemberListRequest": "1 linearizable bool",
    "MemberListResponse": f"{_HEADER}, 2 members Member[]",
    "MemberRemoveRequest": "1 ID uint64",
    "MemberRemoveResponse": f"{_HEADER}, 2 members Member[]",
    "MemberPromoteRequest": "1 ID uint64",
    "MemberPromoteResponse": f"{_HEADER}, 2 members Member[]",
    "AlarmMember": "1 memberID uint64, 2 alarm AlarmType",
    "AlarmRequest": "1 action AlarmAction, 2 memberID uint64, 3 alarm AlarmType",
    "AlarmResponse": f"{_HEADER}, 2 alarms AlarmMember[]",
    "StatusRequest": "",
    "StatusResponse": f"""{_HEADER}, 2 version string, 3 dbSize int64, 4 leader uint64, 5 raftIndex uint64,
        6 raftTerm uint64, 7 raftAppliedIndex uint64, 8 errors string[], 9 dbSizeInUse int64, 10 isLearner bool,
        11 storageVersion string, 12 dbSizeQuota int64, 13 downgradeInfo DowngradeInfo""",
    "DowngradeInfo": "1 enabled bool, 2 targetVersion string",
    "DefragmentRequest": "",
    "DefragmentResponse": _HEADER,
    "HashRequest": "",
    "HashResponse": f"{_HEADER}, 2 hash uint32",
    "HashKVRequest": "1 revision int64",
    "HashKVResponse": f"{_HEADER}, 2 hash uint32, 3 compact_revision int64, 4 hash_revision int64",
    "MoveLeaderRequest": "1 targetID uint64",
    "MoveLeaderResponse": _HEADER,
    "SnapshotRequest": "",
    "SnapshotResponse": f"{_HEADER}, 2 remaining_bytes uint64, 3 blob bytes, 4 version string",
    "HealthCheckRequest": "1 service string",
    "HealthCheckResponse": "1 status ServingStatus",
    # Accounts
    "AuthenticateRequest": "1 name string, 2 password string",
    "AuthenticateResponse": f"{_HEADER}, 2 token string",
    "AuthStatusRequest": "",
    "AuthStatusResponse": f"{_HEADER}, 2 enabled bool, 3 authRevision uint64",
    "AuthUserGetRequest": "1 name string",
    "AuthUserGetResponse": f"{_HEADER}, 2 roles string[]",
    "AuthUserListRequest": "",
    "AuthUserListResponse": f"{_HEADER}, 2 users string[]",
    "Permission": "1 permType PermissionType, 2 key bytes, 3 range_end bytes",
    "AuthRoleGetRequest": "1 role string",
    "AuthRoleGetResponse": f"{_HEADER}, 2 perm Permission[]",
    "AuthEnableRequest": "",
    "AuthDisableRequest": "",
    "UserAddOptions": "1 no_password bool",
    "AuthUserAddRequest": "1 name string, 2 password string, 3 options UserAddOptions, 4 hashedPassword string",
    "AuthUserDeleteRequest": "1 name string",
    "AuthUserChangePasswordRequest": "1 name string, 2 password string, 3 hashedPassword string",
    "AuthUserGrantRoleRequest": "1 user string, 2 role string",
    "AuthUserRevokeRoleRequest": "1 name string, 2 role string",
    "AuthRoleAddRequest": "1 name string",
    "AuthRoleDeleteRequest": "1 role string",
    "AuthRoleGrantPermissionRequest": "1 name string, 2 perm Permission",
    "AuthRoleRevokePermissionRequest": "1 role string, 2 key bytes, 3 range_end bytes",
    "AuthEnableResponse": _HEADER,
    "AuthDisableResponse": _HEADER,
    "AuthUserAddResponse": _HEADER,
    "AuthUserDeleteResponse": _HEADER,
    "AuthUserChangePasswordResponse": _HEADER,
    "AuthUserGrantRoleResponse": _HEADER,
    "AuthUserRevokeRoleResponse": _HEADER,
    "AuthRoleAddResponse": _HEADER,
    "AuthRoleDeleteResponse": _HEADER,
    "AuthRoleGrantPermissionResponse": _HEADER,
    "AuthRoleRevokePermissionResponse": _HEADER,
    "AuthRoleListRequest": "",
    "AuthRoleListResponse": f"{_HEADER}, 2 roles string[]",
    # Locks and elections
    "LockRequest": "1 name bytes, 2 lease int64",
    "LockResponse": f"{_HEADER}, 2 key bytes",
    "UnlockRequest": "1 key bytes",
    "UnlockResponse": _HEADER,
    "LeaderKey": "1 name bytes, 2 key bytes, 3 rev int64, 4 lease int64",
    "CampaignRequest": "1 name bytes, 2 lease int64, 3 value bytes",
    "CampaignResponse": f"{_HEADER}, 2 leader LeaderKey",
    "ProclaimRequest": "1 leader LeaderKey, 2 value bytes",
    "ProclaimResponse": _HEADER,
    "LeaderRequest": "1 name bytes",
    "LeaderResponse": f"{_HEADER}, 2 kv KeyValue",
    "ResignRequest": "1 leader LeaderKey",
    "ResignResponse": _HEADER,
}

MESSAGES: Final = message_types(_FIELDS, _ENUMS)
"""The types of messages by name."""


@dataclass(frozen=True, kw_only=True, slots=True)
class EtcdMethod:
    """A method of etcd's API.

    :ivar path: its path in gRPC, such as ``/etcdserverpb.KV/Put``.
    :ivar gateway_paths: its path in the JSON gateway, and older aliases.
    """

    path: str
    gateway_paths: tuple[str, ...]
    request: MessageType
    response: MessageType
    streams_requests: bool
    streams_responses: bool

    def max_request_bytes(self, limits: Limits) -> int:
        """Return a size that no valid request exceeds. Watches and waits for locks keep theirs in memory."""
        size_bytes = SMALL_REQUEST_BYTES + 2 * limits.max_key_bytes
        if self.request.name == "TxnRequest":
            size_bytes += limits.max_transaction_bytes + strict_operations(limits) * _OPERATION_BYTES
        elif self.request.name in ("PutRequest", "CampaignRequest", "ProclaimRequest"):
            size_bytes += limits.max_value_bytes
        return min(size_bytes, limits.max_body_bytes)


def _method(path: str, messages: str | None, *gateway_paths: str, streams: str = "") -> EtcdMethod:
    """Describe a method.

    :param messages: the name of its messages without ``Request`` and ``Response``; ``None`` if raftkv refuses it.
    :param streams: ``"responses"`` or ``"both"``.
    """
    return EtcdMethod(
        path=path,
        gateway_paths=tuple(f"/{api}/{each}" for api in ("v3", "v3beta") for each in gateway_paths),
        request=MESSAGES[f"{messages}Request" if messages else "Empty"],
        response=MESSAGES[f"{messages}Response" if messages else "Empty"],
        streams_requests=streams == "both",
        streams_responses=bool(streams),
    )


_METHODS: Final = (
    _method("/etcdserverpb.KV/Range", "Range", "kv/range"),
    replace(_method(RANGE_STREAM, "Range", streams="responses"), response=MESSAGES["RangeStreamResponse"]),
    _method("/etcdserverpb.KV/Put", "Put", "kv/put"),
    _method("/etcdserverpb.KV/DeleteRange", "DeleteRange", "kv/deleterange"),
    _method("/etcdserverpb.KV/Txn", "Txn", "kv/txn"),
    _method("/etcdserverpb.KV/Compact", "Compaction", "kv/compaction"),
    _method("/etcdserverpb.Watch/Watch", "Watch", "watch", streams="both"),
    _method("/etcdserverpb.Lease/LeaseGrant", "LeaseGrant", "lease/grant"),
    _method("/etcdserverpb.Lease/LeaseRevoke", "LeaseRevoke", "lease/revoke", "kv/lease/revoke"),
    _method("/etcdserverpb.Lease/LeaseKeepAlive", "LeaseKeepAlive", "lease/keepalive", streams="both"),
    _method("/etcdserverpb.Lease/LeaseTimeToLive", "LeaseTimeToLive", "lease/timetolive", "kv/lease/timetolive"),
    _method("/etcdserverpb.Lease/LeaseLeases", "LeaseLeases", "lease/leases", "kv/lease/leases"),
    _method("/etcdserverpb.Cluster/MemberList", "MemberList", "cluster/member/list"),
    _method("/etcdserverpb.Cluster/MemberAdd", None, "cluster/member/add"),
    _method("/etcdserverpb.Cluster/MemberRemove", "MemberRemove", "cluster/member/remove"),
    _method("/etcdserverpb.Cluster/MemberUpdate", None, "cluster/member/update"),
    _method("/etcdserverpb.Cluster/MemberPromote", "MemberPromote", "cluster/member/promote"),
    _method("/etcdserverpb.Maintenance/Alarm", "Alarm", "maintenance/alarm"),
    _method("/etcdserverpb.Maintenance/Status", "Status", "maintenance/status"),
    _method("/etcdserverpb.Maintenance/Defragment", "Defragment", "maintenance/defragment"),
    _method("/etcdserverpb.Maintenance/Hash", "Hash", "maintenance/hash"),
    _method("/etcdserverpb.Maintenance/HashKV", "HashKV", "maintenance/hashkv"),
    _method("/etcdserverpb.Maintenance/MoveLeader", "MoveLeader", "maintenance/transfer-leadership"),
    _method("/etcdserverpb.Maintenance/Snapshot", "Snapshot", "maintenance/snapshot", streams="responses"),
    _method("/etcdserverpb.Maintenance/Downgrade", None, "maintenance/downgrade"),
    _method("/etcdserverpb.Auth/Authenticate", "Authenticate", "auth/authenticate"),
    _method("/etcdserverpb.Auth/AuthStatus", "AuthStatus", "auth/status"),
    _method("/etcdserverpb.Auth/AuthEnable", "AuthEnable", "auth/enable"),
    _method("/etcdserverpb.Auth/AuthDisable", "AuthDisable", "auth/disable"),
    _method("/etcdserverpb.Auth/UserGet", "AuthUserGet", "auth/user/get"),
    _method("/etcdserverpb.Auth/UserList", "AuthUserList", "auth/user/list"),
    _method("/etcdserverpb.Auth/UserAdd", "AuthUserAdd", "auth/user/add"),
    _method("/etcdserverpb.Auth/UserDelete", "AuthUserDelete", "auth/user/delete"),
    _method("/etcdserverpb.Auth/UserChangePassword", "AuthUserChangePassword", "auth/user/changepw"),
    _method("/etcdserverpb.Auth/UserGrantRole", "AuthUserGrantRole", "auth/user/grant"),
    _method("/etcdserverpb.Auth/UserRevokeRole", "AuthUserRevokeRole", "auth/user/revoke"),
    _method("/etcdserverpb.Auth/RoleGet", "AuthRoleGet", "auth/role/get"),
    _method("/etcdserverpb.Auth/RoleList", "AuthRoleList", "auth/role/list"),
    _method("/etcdserverpb.Auth/RoleAdd", "AuthRoleAdd", "auth/role/add"),
    _method("/etcdserverpb.Auth/RoleDelete", "AuthRoleDelete", "auth/role/delete"),
    _method("/etcdserverpb.Auth/RoleGrantPermission", "AuthRoleGrantPermission", "auth/role/grant"),
    _method("/etcdserverpb.Auth/RoleRevokePermission", "AuthRoleRevokePermission", "auth/role/revoke"),
    _method("/v3lockpb.Lock/Lock", "Lock", "lock/lock"),
    _method("/v3lockpb.Lock/Unlock", "Unlock", "lock/unlock"),
    _method("/v3electionpb.Election/Campaign", "Campaign", "election/campaign"),
    _method("/v3electionpb.Election/Proclaim", "Proclaim", "election/proclaim"),
    _method("/v3electionpb.Election/Leader", "Leader", "election/leader"),
    _method("/v3electionpb.Election/Observe", "Leader", "election/observe", streams="responses"),
    _method("/v3electionpb.Election/Resign", "Resign", "election/resign"),
    _method("/grpc.health.v1.Health/Check", "HealthCheck"),
)

METHODS: Final = {method.path: method for method in _METHODS}
"""The methods by their path in gRPC."""
