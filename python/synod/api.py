"""The messages of etcd's API and of Synod's own. `Client.call` sends a request.

Generated from the `.proto` files by `cargo xtask python`. Do not edit.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Optional

from ._wire import Call, Choice, Message, Streaming


class EventType(Choice):
    PUT = "PUT"
    DELETE = "DELETE"


class PermissionType(Choice):
    READ = "READ"
    WRITE = "WRITE"
    READWRITE = "READWRITE"


class AlarmType(Choice):
    NONE = "NONE"
    NOSPACE = "NOSPACE"
    CORRUPT = "CORRUPT"


class RangeSortOrder(Choice):
    NONE = "NONE"
    ASCEND = "ASCEND"
    DESCEND = "DESCEND"


class RangeSortTarget(Choice):
    KEY = "KEY"
    VERSION = "VERSION"
    CREATE = "CREATE"
    MOD = "MOD"
    VALUE = "VALUE"


class CompareResult(Choice):
    EQUAL = "EQUAL"
    GREATER = "GREATER"
    LESS = "LESS"
    NOT_EQUAL = "NOT_EQUAL"


class CompareTarget(Choice):
    VERSION = "VERSION"
    CREATE = "CREATE"
    MOD = "MOD"
    VALUE = "VALUE"
    LEASE = "LEASE"


class WatchCreateFilterType(Choice):
    NOPUT = "NOPUT"
    NODELETE = "NODELETE"


class AlarmAction(Choice):
    GET = "GET"
    ACTIVATE = "ACTIVATE"
    DEACTIVATE = "DEACTIVATE"


class DowngradeAction(Choice):
    VALIDATE = "VALIDATE"
    ENABLE = "ENABLE"
    CANCEL = "CANCEL"


class ServiceMode(Choice):
    #: Exactly one of the healthy instances is active.
    ACTIVE_PASSIVE = "ACTIVE_PASSIVE"
    #: All the healthy ones are.
    ACTIVE_ACTIVE = "ACTIVE_ACTIVE"


class InstanceHealth(Choice):
    #: Nothing is known yet.
    NOT_CHECKED = "NOT_CHECKED"
    HEALTHY = "HEALTHY"
    FAILING = "FAILING"


class LockMode(Choice):
    EXCLUSIVE = "EXCLUSIVE"
    SHARED = "SHARED"


class FileEventKind(Choice):
    UNSPECIFIED = "UNSPECIFIED"
    #: The first of a stream: what is told from now on; `generation` as it is now.
    BEGUN = "BEGUN"
    #: The node was made (or made anew).
    CREATED = "CREATED"
    #: Its contents were written.
    CHANGED = "CHANGED"
    #: It is no more.
    DELETED = "DELETED"
    #: A child was made, written, or is no more: `name`.
    CHILD_ADDED = "CHILD_ADDED"
    CHILD_CHANGED = "CHILD_CHANGED"
    CHILD_REMOVED = "CHILD_REMOVED"
    #: Its lock was taken: `sequencer`, `owner`.
    LOCK_ACQUIRED = "LOCK_ACQUIRED"
    #: Somebody waits for its lock: `owner`.
    LOCK_CONFLICT = "LOCK_CONFLICT"
    #: Another member leads the cell; sessions, locks and caches live on.
    FAILED_OVER = "FAILED_OVER"


@dataclass(repr=False, eq=False)
class KeyValue(Message):
    key: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    value: bytes = b""
    lease: int = 0


@dataclass(repr=False, eq=False)
class Event(Message):
    type: EventType = EventType.PUT
    kv: Optional[KeyValue] = None
    prev_kv: Optional[KeyValue] = None


@dataclass(repr=False, eq=False)
class UserAddOptions(Message):
    no_password: bool = False


@dataclass(repr=False, eq=False)
class User(Message):
    name: bytes = b""
    password: bytes = b""
    roles: list[str] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class Permission(Message):
    _renamed = {"perm_type": "permType"}
    perm_type: PermissionType = PermissionType.READ
    key: bytes = b""
    range_end: bytes = b""


@dataclass(repr=False, eq=False)
class Role(Message):
    _renamed = {"key_permission": "keyPermission"}
    name: bytes = b""
    key_permission: list[Permission] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class ResponseHeader(Message):
    cluster_id: int = 0
    member_id: int = 0
    revision: int = 0
    raft_term: int = 0


@dataclass(repr=False, eq=False)
class RangeRequest(Call["RangeResponse"]):
    """Calls etcdserverpb.KV/Range."""

    _path = "/v3/kv/range"
    key: bytes = b""
    range_end: bytes = b""
    limit: int = 0
    revision: int = 0
    sort_order: RangeSortOrder = RangeSortOrder.NONE
    sort_target: RangeSortTarget = RangeSortTarget.KEY
    serializable: bool = False
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0


@dataclass(repr=False, eq=False)
class RangeResponse(Message):
    header: Optional[ResponseHeader] = None
    kvs: list[KeyValue] = field(default_factory=list)
    more: bool = False
    count: int = 0


@dataclass(repr=False, eq=False)
class PutRequest(Call["PutResponse"]):
    """Calls etcdserverpb.KV/Put."""

    _path = "/v3/kv/put"
    key: bytes = b""
    value: bytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


@dataclass(repr=False, eq=False)
class PutResponse(Message):
    header: Optional[ResponseHeader] = None
    prev_kv: Optional[KeyValue] = None


@dataclass(repr=False, eq=False)
class DeleteRangeRequest(Call["DeleteRangeResponse"]):
    """Calls etcdserverpb.KV/DeleteRange."""

    _path = "/v3/kv/deleterange"
    key: bytes = b""
    range_end: bytes = b""
    prev_kv: bool = False


@dataclass(repr=False, eq=False)
class DeleteRangeResponse(Message):
    header: Optional[ResponseHeader] = None
    deleted: int = 0
    prev_kvs: list[KeyValue] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class RequestOp(Message):
    request_range: Optional[RangeRequest] = None
    request_put: Optional[PutRequest] = None
    request_delete_range: Optional[DeleteRangeRequest] = None
    request_txn: Optional[TxnRequest] = None


@dataclass(repr=False, eq=False)
class ResponseOp(Message):
    response_range: Optional[RangeResponse] = None
    response_put: Optional[PutResponse] = None
    response_delete_range: Optional[DeleteRangeResponse] = None
    response_txn: Optional[TxnResponse] = None


@dataclass(repr=False, eq=False)
class Compare(Message):
    result: CompareResult = CompareResult.EQUAL
    target: CompareTarget = CompareTarget.VERSION
    key: bytes = b""
    range_end: bytes = b""
    version: Optional[int] = None
    create_revision: Optional[int] = None
    mod_revision: Optional[int] = None
    value: Optional[bytes] = None
    lease: Optional[int] = None


@dataclass(repr=False, eq=False)
class TxnRequest(Call["TxnResponse"]):
    """Calls etcdserverpb.KV/Txn."""

    _path = "/v3/kv/txn"
    compare: list[Compare] = field(default_factory=list)
    success: list[RequestOp] = field(default_factory=list)
    failure: list[RequestOp] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class TxnResponse(Message):
    header: Optional[ResponseHeader] = None
    succeeded: bool = False
    responses: list[ResponseOp] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class CompactionRequest(Call["CompactionResponse"]):
    """Calls etcdserverpb.KV/Compact."""

    _path = "/v3/kv/compaction"
    revision: int = 0
    physical: bool = False


@dataclass(repr=False, eq=False)
class CompactionResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class HashRequest(Call["HashResponse"]):
    """Calls etcdserverpb.Maintenance/Hash."""

    _path = "/v3/maintenance/hash"


@dataclass(repr=False, eq=False)
class HashKVRequest(Call["HashKVResponse"]):
    """Calls etcdserverpb.Maintenance/HashKV."""

    _path = "/v3/maintenance/hashkv"
    revision: int = 0


@dataclass(repr=False, eq=False)
class HashKVResponse(Message):
    header: Optional[ResponseHeader] = None
    hash: int = 0
    compact_revision: int = 0
    hash_revision: int = 0


@dataclass(repr=False, eq=False)
class HashResponse(Message):
    header: Optional[ResponseHeader] = None
    hash: int = 0


@dataclass(repr=False, eq=False)
class SnapshotRequest(Streaming["SnapshotResponse"]):
    """Calls etcdserverpb.Maintenance/Snapshot."""

    _path = "/v3/maintenance/snapshot"


@dataclass(repr=False, eq=False)
class SnapshotResponse(Message):
    header: Optional[ResponseHeader] = None
    remaining_bytes: int = 0
    blob: bytes = b""
    version: str = ""


@dataclass(repr=False, eq=False)
class WatchRequest(Streaming["WatchResponse"]):
    """Calls etcdserverpb.Watch/Watch."""

    _path = "/v3/watch"
    create_request: Optional[WatchCreateRequest] = None
    cancel_request: Optional[WatchCancelRequest] = None
    progress_request: Optional[WatchProgressRequest] = None


@dataclass(repr=False, eq=False)
class WatchCreateRequest(Message):
    key: bytes = b""
    range_end: bytes = b""
    start_revision: int = 0
    progress_notify: bool = False
    filters: list[WatchCreateFilterType] = field(default_factory=list)
    prev_kv: bool = False
    watch_id: int = 0
    fragment: bool = False


@dataclass(repr=False, eq=False)
class WatchCancelRequest(Message):
    watch_id: int = 0


@dataclass(repr=False, eq=False)
class WatchProgressRequest(Message):
    pass


@dataclass(repr=False, eq=False)
class WatchResponse(Message):
    header: Optional[ResponseHeader] = None
    watch_id: int = 0
    created: bool = False
    canceled: bool = False
    compact_revision: int = 0
    cancel_reason: str = ""
    fragment: bool = False
    events: list[Event] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class LeaseGrantRequest(Call["LeaseGrantResponse"]):
    """Calls etcdserverpb.Lease/LeaseGrant."""

    _path = "/v3/lease/grant"
    _renamed = {"ttl": "TTL", "id": "ID"}
    ttl: int = 0
    id: int = 0


@dataclass(repr=False, eq=False)
class LeaseGrantResponse(Message):
    _renamed = {"id": "ID", "ttl": "TTL"}
    header: Optional[ResponseHeader] = None
    id: int = 0
    ttl: int = 0
    error: str = ""


@dataclass(repr=False, eq=False)
class LeaseRevokeRequest(Call["LeaseRevokeResponse"]):
    """Calls etcdserverpb.Lease/LeaseRevoke."""

    _path = "/v3/lease/revoke"
    _renamed = {"id": "ID"}
    id: int = 0


@dataclass(repr=False, eq=False)
class LeaseRevokeResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class LeaseCheckpoint(Message):
    _renamed = {"id": "ID", "remaining_ttl": "remaining_TTL"}
    id: int = 0
    remaining_ttl: int = 0


@dataclass(repr=False, eq=False)
class LeaseCheckpointRequest(Message):
    checkpoints: list[LeaseCheckpoint] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class LeaseCheckpointResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class LeaseKeepAliveRequest(Streaming["LeaseKeepAliveResponse"]):
    """Calls etcdserverpb.Lease/LeaseKeepAlive."""

    _path = "/v3/lease/keepalive"
    _renamed = {"id": "ID"}
    id: int = 0


@dataclass(repr=False, eq=False)
class LeaseKeepAliveResponse(Message):
    _renamed = {"id": "ID", "ttl": "TTL"}
    header: Optional[ResponseHeader] = None
    id: int = 0
    ttl: int = 0


@dataclass(repr=False, eq=False)
class LeaseTimeToLiveRequest(Call["LeaseTimeToLiveResponse"]):
    """Calls etcdserverpb.Lease/LeaseTimeToLive."""

    _path = "/v3/lease/timetolive"
    _renamed = {"id": "ID"}
    id: int = 0
    keys: bool = False


@dataclass(repr=False, eq=False)
class LeaseTimeToLiveResponse(Message):
    _renamed = {"id": "ID", "ttl": "TTL", "granted_ttl": "grantedTTL"}
    header: Optional[ResponseHeader] = None
    id: int = 0
    ttl: int = 0
    granted_ttl: int = 0
    keys: list[bytes] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class LeaseLeasesRequest(Call["LeaseLeasesResponse"]):
    """Calls etcdserverpb.Lease/LeaseLeases."""

    _path = "/v3/lease/leases"


@dataclass(repr=False, eq=False)
class LeaseStatus(Message):
    _renamed = {"id": "ID"}
    id: int = 0


@dataclass(repr=False, eq=False)
class LeaseLeasesResponse(Message):
    header: Optional[ResponseHeader] = None
    leases: list[LeaseStatus] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class Member(Message):
    _renamed = {"id": "ID", "peer_urls": "peerURLs", "client_urls": "clientURLs", "is_learner": "isLearner"}
    id: int = 0
    name: str = ""
    peer_urls: list[str] = field(default_factory=list)
    client_urls: list[str] = field(default_factory=list)
    is_learner: bool = False


@dataclass(repr=False, eq=False)
class MemberAddRequest(Call["MemberAddResponse"]):
    """Calls etcdserverpb.Cluster/MemberAdd."""

    _path = "/v3/cluster/member/add"
    _renamed = {"peer_urls": "peerURLs", "is_learner": "isLearner"}
    peer_urls: list[str] = field(default_factory=list)
    is_learner: bool = False


@dataclass(repr=False, eq=False)
class MemberAddResponse(Message):
    header: Optional[ResponseHeader] = None
    member: Optional[Member] = None
    members: list[Member] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class MemberRemoveRequest(Call["MemberRemoveResponse"]):
    """Calls etcdserverpb.Cluster/MemberRemove."""

    _path = "/v3/cluster/member/remove"
    _renamed = {"id": "ID"}
    id: int = 0


@dataclass(repr=False, eq=False)
class MemberRemoveResponse(Message):
    header: Optional[ResponseHeader] = None
    members: list[Member] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class MemberUpdateRequest(Call["MemberUpdateResponse"]):
    """Calls etcdserverpb.Cluster/MemberUpdate."""

    _path = "/v3/cluster/member/update"
    _renamed = {"id": "ID", "peer_urls": "peerURLs"}
    id: int = 0
    peer_urls: list[str] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class MemberUpdateResponse(Message):
    header: Optional[ResponseHeader] = None
    members: list[Member] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class MemberListRequest(Call["MemberListResponse"]):
    """Calls etcdserverpb.Cluster/MemberList."""

    _path = "/v3/cluster/member/list"
    linearizable: bool = False


@dataclass(repr=False, eq=False)
class MemberListResponse(Message):
    header: Optional[ResponseHeader] = None
    members: list[Member] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class MemberPromoteRequest(Call["MemberPromoteResponse"]):
    """Calls etcdserverpb.Cluster/MemberPromote."""

    _path = "/v3/cluster/member/promote"
    _renamed = {"id": "ID"}
    id: int = 0


@dataclass(repr=False, eq=False)
class MemberPromoteResponse(Message):
    header: Optional[ResponseHeader] = None
    members: list[Member] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class DefragmentRequest(Call["DefragmentResponse"]):
    """Calls etcdserverpb.Maintenance/Defragment."""

    _path = "/v3/maintenance/defragment"


@dataclass(repr=False, eq=False)
class DefragmentResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class MoveLeaderRequest(Call["MoveLeaderResponse"]):
    """Calls etcdserverpb.Maintenance/MoveLeader."""

    _path = "/v3/maintenance/transfer-leadership"
    _renamed = {"target_id": "targetID"}
    target_id: int = 0


@dataclass(repr=False, eq=False)
class MoveLeaderResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class AlarmRequest(Call["AlarmResponse"]):
    """Calls etcdserverpb.Maintenance/Alarm."""

    _path = "/v3/maintenance/alarm"
    _renamed = {"member_id": "memberID"}
    action: AlarmAction = AlarmAction.GET
    member_id: int = 0
    alarm: AlarmType = AlarmType.NONE


@dataclass(repr=False, eq=False)
class AlarmMember(Message):
    _renamed = {"member_id": "memberID"}
    member_id: int = 0
    alarm: AlarmType = AlarmType.NONE


@dataclass(repr=False, eq=False)
class AlarmResponse(Message):
    header: Optional[ResponseHeader] = None
    alarms: list[AlarmMember] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class DowngradeRequest(Call["DowngradeResponse"]):
    """Calls etcdserverpb.Maintenance/Downgrade."""

    _path = "/v3/maintenance/downgrade"
    action: DowngradeAction = DowngradeAction.VALIDATE
    version: str = ""


@dataclass(repr=False, eq=False)
class DowngradeResponse(Message):
    header: Optional[ResponseHeader] = None
    version: str = ""


@dataclass(repr=False, eq=False)
class DowngradeVersionTestRequest(Message):
    ver: str = ""


@dataclass(repr=False, eq=False)
class StatusRequest(Call["StatusResponse"]):
    """Calls etcdserverpb.Maintenance/Status."""

    _path = "/v3/maintenance/status"


@dataclass(repr=False, eq=False)
class StatusResponse(Message):
    _renamed = {"db_size": "dbSize", "raft_index": "raftIndex", "raft_term": "raftTerm", "raft_applied_index": "raftAppliedIndex", "db_size_in_use": "dbSizeInUse", "is_learner": "isLearner", "storage_version": "storageVersion", "db_size_quota": "dbSizeQuota", "downgrade_info": "downgradeInfo"}
    header: Optional[ResponseHeader] = None
    version: str = ""
    db_size: int = 0
    leader: int = 0
    raft_index: int = 0
    raft_term: int = 0
    raft_applied_index: int = 0
    errors: list[str] = field(default_factory=list)
    db_size_in_use: int = 0
    is_learner: bool = False
    storage_version: str = ""
    db_size_quota: int = 0
    downgrade_info: Optional[DowngradeInfo] = None


@dataclass(repr=False, eq=False)
class DowngradeInfo(Message):
    _renamed = {"target_version": "targetVersion"}
    enabled: bool = False
    target_version: str = ""


@dataclass(repr=False, eq=False)
class AuthEnableRequest(Call["AuthEnableResponse"]):
    """Calls etcdserverpb.Auth/AuthEnable."""

    _path = "/v3/auth/enable"


@dataclass(repr=False, eq=False)
class AuthDisableRequest(Call["AuthDisableResponse"]):
    """Calls etcdserverpb.Auth/AuthDisable."""

    _path = "/v3/auth/disable"


@dataclass(repr=False, eq=False)
class AuthStatusRequest(Call["AuthStatusResponse"]):
    """Calls etcdserverpb.Auth/AuthStatus."""

    _path = "/v3/auth/status"


@dataclass(repr=False, eq=False)
class AuthenticateRequest(Call["AuthenticateResponse"]):
    """Calls etcdserverpb.Auth/Authenticate."""

    _path = "/v3/auth/authenticate"
    name: str = ""
    password: str = ""


@dataclass(repr=False, eq=False)
class AuthUserAddRequest(Call["AuthUserAddResponse"]):
    """Calls etcdserverpb.Auth/UserAdd."""

    _path = "/v3/auth/user/add"
    _renamed = {"hashed_password": "hashedPassword"}
    name: str = ""
    password: str = ""
    hashed_password: str = ""


@dataclass(repr=False, eq=False)
class AuthUserGetRequest(Call["AuthUserGetResponse"]):
    """Calls etcdserverpb.Auth/UserGet."""

    _path = "/v3/auth/user/get"
    name: str = ""


@dataclass(repr=False, eq=False)
class AuthUserDeleteRequest(Call["AuthUserDeleteResponse"]):
    """Calls etcdserverpb.Auth/UserDelete."""

    _path = "/v3/auth/user/delete"
    name: str = ""


@dataclass(repr=False, eq=False)
class AuthUserChangePasswordRequest(Call["AuthUserChangePasswordResponse"]):
    """Calls etcdserverpb.Auth/UserChangePassword."""

    _path = "/v3/auth/user/changepw"
    _renamed = {"hashed_password": "hashedPassword"}
    name: str = ""
    password: str = ""
    hashed_password: str = ""


@dataclass(repr=False, eq=False)
class AuthUserGrantRoleRequest(Call["AuthUserGrantRoleResponse"]):
    """Calls etcdserverpb.Auth/UserGrantRole."""

    _path = "/v3/auth/user/grant"
    user: str = ""
    role: str = ""


@dataclass(repr=False, eq=False)
class AuthUserRevokeRoleRequest(Call["AuthUserRevokeRoleResponse"]):
    """Calls etcdserverpb.Auth/UserRevokeRole."""

    _path = "/v3/auth/user/revoke"
    name: str = ""
    role: str = ""


@dataclass(repr=False, eq=False)
class AuthRoleAddRequest(Call["AuthRoleAddResponse"]):
    """Calls etcdserverpb.Auth/RoleAdd."""

    _path = "/v3/auth/role/add"
    name: str = ""


@dataclass(repr=False, eq=False)
class AuthRoleGetRequest(Call["AuthRoleGetResponse"]):
    """Calls etcdserverpb.Auth/RoleGet."""

    _path = "/v3/auth/role/get"
    role: str = ""


@dataclass(repr=False, eq=False)
class AuthUserListRequest(Call["AuthUserListResponse"]):
    """Calls etcdserverpb.Auth/UserList."""

    _path = "/v3/auth/user/list"


@dataclass(repr=False, eq=False)
class AuthRoleListRequest(Call["AuthRoleListResponse"]):
    """Calls etcdserverpb.Auth/RoleList."""

    _path = "/v3/auth/role/list"


@dataclass(repr=False, eq=False)
class AuthRoleDeleteRequest(Call["AuthRoleDeleteResponse"]):
    """Calls etcdserverpb.Auth/RoleDelete."""

    _path = "/v3/auth/role/delete"
    role: str = ""


@dataclass(repr=False, eq=False)
class AuthRoleGrantPermissionRequest(Call["AuthRoleGrantPermissionResponse"]):
    """Calls etcdserverpb.Auth/RoleGrantPermission."""

    _path = "/v3/auth/role/grant"
    name: str = ""
    perm: Optional[Permission] = None


@dataclass(repr=False, eq=False)
class AuthRoleRevokePermissionRequest(Call["AuthRoleRevokePermissionResponse"]):
    """Calls etcdserverpb.Auth/RoleRevokePermission."""

    _path = "/v3/auth/role/revoke"
    role: str = ""
    key: bytes = b""
    range_end: bytes = b""


@dataclass(repr=False, eq=False)
class AuthEnableResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class AuthDisableResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class AuthStatusResponse(Message):
    _renamed = {"auth_revision": "authRevision"}
    header: Optional[ResponseHeader] = None
    enabled: bool = False
    auth_revision: int = 0


@dataclass(repr=False, eq=False)
class AuthenticateResponse(Message):
    header: Optional[ResponseHeader] = None
    token: str = ""


@dataclass(repr=False, eq=False)
class AuthUserAddResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class AuthUserGetResponse(Message):
    header: Optional[ResponseHeader] = None
    roles: list[str] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class AuthUserDeleteResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class AuthUserChangePasswordResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class AuthUserGrantRoleResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class AuthUserRevokeRoleResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class AuthRoleAddResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class AuthRoleGetResponse(Message):
    header: Optional[ResponseHeader] = None
    perm: list[Permission] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class AuthRoleListResponse(Message):
    header: Optional[ResponseHeader] = None
    roles: list[str] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class AuthUserListResponse(Message):
    header: Optional[ResponseHeader] = None
    users: list[str] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class AuthRoleDeleteResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class AuthRoleGrantPermissionResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class AuthRoleRevokePermissionResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class RangeStreamResponse(Message):
    range_response: Optional[RangeResponse] = None


@dataclass(repr=False, eq=False)
class SessionOpenRequest(Call["SessionOpenResponse"]):
    """Calls synod.v1.Session/Open. Opens a session."""

    _path = "/synod/v1/session/open"
    #: Time to live, seconds; 0: 12.
    ttl_s: int = 0
    #: For how long its locks stay closed after it was lost, seconds, at most 3600.
    lock_delay_s: int = 0
    #: What its owner calls itself, for people to read; at most 256 bytes.
    name: str = ""
    #: The session of whoever waits until this one is over, such as that of the command that this
    #: one runs in; 0: nobody. Deadlocks are found by it.
    within: int = 0


@dataclass(repr=False, eq=False)
class SessionOpenResponse(Message):
    header: Optional[ResponseHeader] = None
    #: The session; it is a lease too, and keys can be bound to it.
    session: int = 0
    #: The time to live that was granted, seconds.
    ttl_s: int = 0


@dataclass(repr=False, eq=False)
class SessionKeepAliveRequest(Streaming["SessionKeepAliveResponse"]):
    """Calls synod.v1.Session/KeepAlive. Keeps sessions alive; one answer for each request, in their
    order. A client keeps one stream for as long as its session lasts. An answer may take a fiftieth
    of the time to live (at most 250 ms) longer than it must, so that many sessions are renewed at
    once."""

    _path = "/synod/v1/session/keepalive"
    session: int = 0


@dataclass(repr=False, eq=False)
class SessionKeepAliveResponse(Message):
    header: Optional[ResponseHeader] = None
    session: int = 0
    #: Its time to live from now on, seconds; 0: the session is over.
    ttl_s: int = 0


@dataclass(repr=False, eq=False)
class SessionCloseRequest(Call["SessionCloseResponse"]):
    """Calls synod.v1.Session/Close. Ends a session and gives back all that it holds, without a
    lock-delay."""

    _path = "/synod/v1/session/close"
    session: int = 0


@dataclass(repr=False, eq=False)
class SessionCloseResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class SessionListRequest(Call["SessionListResponse"]):
    """Calls synod.v1.Session/List. All sessions."""

    _path = "/synod/v1/session/list"
    #: At most so many; 0: all.
    limit: int = 0
    #: Only those that come after this one, the last of an earlier answer; 0: from the first. They
    #: come in the order of their numbers as hexadecimal text.
    after: int = 0


@dataclass(repr=False, eq=False)
class SessionInfo(Message):
    session: int = 0
    name: str = ""
    ttl_s: int = 0
    #: What is left of its time, ms.
    left_ms: int = 0
    lock_delay_s: int = 0
    #: When it was opened: Unix time, ms.
    opened_ms: int = 0
    #: The keys that are bound to it, its places in queues among them.
    keys: list[bytes] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class SessionListResponse(Message):
    header: Optional[ResponseHeader] = None
    sessions: list[SessionInfo] = field(default_factory=list)
    #: There are more behind the last of these.
    more: bool = False


@dataclass(repr=False, eq=False)
class LockAcquireRequest(Call["LockAcquireResponse"]):
    """Calls synod.v1.Lock/Acquire. Takes a lock, or waits for it: ABORTED if `try` is set and it is
    not free, DEADLINE_EXCEEDED when `wait_ms` is over, NOT_FOUND if there is no such session,
    ALREADY_EXISTS if the session has another place in the queue. A call that ends before its answer
    leaves the queue, or gives back what it was about to be told."""

    _path = "/synod/v1/lock/acquire"
    _renamed = {"try_": "try"}
    name: bytes = b""
    session: int = 0
    mode: LockMode = LockMode.EXCLUSIVE
    #: Do not wait.
    try_: bool = False
    #: Wait at most so long, ms; 0: as long as the call lasts.
    wait_ms: int = 0
    #: The session's number for this acquisition, if the call may have to be made again: a call with
    #: the number of an earlier one goes on with its place. 0: none.
    attempt: int = 0
    #: Who asks, for people to read; the session's name if empty.
    owner: str = ""
    #: In an election: what the candidate proclaims, for its observers.
    value: bytes = b""


@dataclass(repr=False, eq=False)
class LockAcquireResponse(Message):
    header: Optional[ResponseHeader] = None
    #: TOKEN:MODE:SESSION:NAME, to show to those who must know that it is held.
    sequencer: str = ""
    #: The fencing token: of an exclusive lock, greater than that of every earlier holder; of a
    #: shared one, greater than that of every earlier exclusive holder.
    token: int = 0
    #: The key that stands for it in the keyspace.
    key: bytes = b""


@dataclass(repr=False, eq=False)
class LockReleaseRequest(Call["LockReleaseResponse"]):
    """Calls synod.v1.Lock/Release. Gives a lock back: FAILED_PRECONDITION if the sequencer is
    stale."""

    _path = "/synod/v1/lock/release"
    sequencer: str = ""


@dataclass(repr=False, eq=False)
class LockReleaseResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class LockCheckRequest(Call["LockCheckResponse"]):
    """Calls synod.v1.Lock/Check. Whether a sequencer is still good."""

    _path = "/synod/v1/lock/check"
    sequencer: str = ""


@dataclass(repr=False, eq=False)
class LockCheckResponse(Message):
    header: Optional[ResponseHeader] = None
    #: Its holder holds the lock at the header's revision.
    good: bool = False


@dataclass(repr=False, eq=False)
class LockDescribeRequest(Call["LockDescribeResponse"]):
    """Calls synod.v1.Lock/Describe. Who holds a lock, and who waits for it."""

    _path = "/synod/v1/lock/describe"
    name: bytes = b""


@dataclass(repr=False, eq=False)
class LockParty(Message):
    #: Of holders only: nobody else has anything to prove.
    sequencer: str = ""
    token: int = 0
    session: int = 0
    mode: LockMode = LockMode.EXCLUSIVE
    owner: str = ""
    #: When it asked: Unix time, ms; 0 if an etcd client did.
    asked_ms: int = 0
    #: Since when it holds the lock: Unix time, ms; 0 if it is not known.
    held_ms: int = 0
    #: The key that stands for it in the queue.
    key: bytes = b""


@dataclass(repr=False, eq=False)
class LockDescribeResponse(Message):
    header: Optional[ResponseHeader] = None
    holders: list[LockParty] = field(default_factory=list)
    #: In the order of the queue.
    waiters: list[LockParty] = field(default_factory=list)
    #: Sessions that were lost while they held the lock: it stays closed until their lock-delay is
    #: over.
    delays: list[LockParty] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class ElectionStandRequest(Call["ElectionStandResponse"]):
    """Calls synod.v1.Election/Stand. Makes a session a candidate, or changes what is known of it as
    one. Who stands and is the best keeps others out: it must campaign, or withdraw. NOT_FOUND if
    there is no such session."""

    _path = "/synod/v1/election/stand"
    name: bytes = b""
    session: int = 0
    #: The greatest wins; of equal ones, who stands longer.
    priority: int = 0
    #: Who is failing is not chosen.
    failing: bool = False
    #: Wants the office even from a leader that is there, if that has a smaller priority: a leader
    #: that observes resigns.
    preempts: bool = False
    #: Who stands, for people to read; the session's name if empty.
    owner: str = ""


@dataclass(repr=False, eq=False)
class ElectionStandResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class ElectionCampaignRequest(Call["ElectionCampaignResponse"]):
    """Calls synod.v1.Election/Campaign. Waits until the candidate has the office.
    FAILED_PRECONDITION if the session is no candidate (any more), NOT_FOUND if it is over,
    ALREADY_EXISTS if it has the office by another campaign. A call that ends before its answer
    leaves the office to others; the session is still a candidate."""

    _path = "/synod/v1/election/campaign"
    name: bytes = b""
    session: int = 0
    #: What its observers see when it leads, etcd's among them.
    value: bytes = b""
    #: The session's number for this campaign, as in LockAcquireRequest.
    attempt: int = 0


@dataclass(repr=False, eq=False)
class ElectionCampaignResponse(Message):
    header: Optional[ResponseHeader] = None
    #: TOKEN:MODE:SESSION:NAME, as of a lock.
    sequencer: str = ""
    #: The fencing token: greater than that of every earlier leader.
    token: int = 0
    #: The key that stands for it in the keyspace.
    key: bytes = b""


@dataclass(repr=False, eq=False)
class ElectionProclaimRequest(Call["ElectionProclaimResponse"]):
    """Calls synod.v1.Election/Proclaim. Changes what the leader shows: FAILED_PRECONDITION if the
    sequencer is stale."""

    _path = "/synod/v1/election/proclaim"
    sequencer: str = ""
    value: bytes = b""


@dataclass(repr=False, eq=False)
class ElectionProclaimResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class ElectionResignRequest(Call["ElectionResignResponse"]):
    """Calls synod.v1.Election/Resign. Gives the office back, and the candidacy with it:
    FAILED_PRECONDITION if the sequencer is stale."""

    _path = "/synod/v1/election/resign"
    sequencer: str = ""


@dataclass(repr=False, eq=False)
class ElectionResignResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class ElectionWithdrawRequest(Call["ElectionWithdrawResponse"]):
    """Calls synod.v1.Election/Withdraw. Is no candidate any more; nothing happens if it is none."""

    _path = "/synod/v1/election/withdraw"
    name: bytes = b""
    session: int = 0


@dataclass(repr=False, eq=False)
class ElectionWithdrawResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class ElectionObserveRequest(Streaming["ElectionObserveResponse"]):
    """Calls synod.v1.Election/Observe. Who leads and who stands: now, and whenever that changes."""

    _path = "/synod/v1/election/observe"
    name: bytes = b""


@dataclass(repr=False, eq=False)
class ElectionLeader(Message):
    session: int = 0
    token: int = 0
    value: bytes = b""
    #: Who leads, for people to read; empty if it is an etcd client.
    owner: str = ""
    #: Since when: Unix time, ms; 0 if it is not known.
    since_ms: int = 0


@dataclass(repr=False, eq=False)
class ElectionCandidate(Message):
    session: int = 0
    owner: str = ""
    priority: int = 0
    failing: bool = False
    preempts: bool = False
    #: Since when this is so: Unix time, ms.
    since_ms: int = 0


@dataclass(repr=False, eq=False)
class ElectionObserveResponse(Message):
    header: Optional[ResponseHeader] = None
    #: Absent: nobody leads.
    leader: Optional[ElectionLeader] = None
    #: The best first; the leader among them, if it is no etcd client.
    candidates: list[ElectionCandidate] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class ServiceReportRequest(Call["ServiceReportResponse"]):
    """Calls synod.v1.Service/Report. An instance reports its own health: what its check of kind
    `ttl` goes by. NOT_FOUND if no agent has registered such an instance."""

    _path = "/synod/v1/service/report"
    service: str = ""
    instance: str = ""
    healthy: bool = False
    #: What is wrong, for people to read; at most 256 bytes.
    why: str = ""


@dataclass(repr=False, eq=False)
class ServiceReportResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class ServiceRegisterRequest(Call["ServiceRegisterResponse"]):
    """Calls synod.v1.Service/Register. Makes a session an instance, or changes what is known of it
    as one; it is one as long as the session lasts. ALREADY_EXISTS if another session is this
    instance, FAILED_PRECONDITION if the service's other instances are of another mode, NOT_FOUND if
    there is no such session."""

    _path = "/synod/v1/service/register"
    service: str = ""
    instance: str = ""
    session: int = 0
    #: Where clients find it.
    address: str = ""
    mode: ServiceMode = ServiceMode.ACTIVE_PASSIVE
    health: InstanceHealth = InstanceHealth.NOT_CHECKED
    #: What is wrong, for people to read; at most 256 bytes.
    why: str = ""
    #: Whether it is active now.
    active: bool = False
    #: The fencing token by which it is, in mode ACTIVE_PASSIVE.
    token: int = 0
    #: Its share of the requests beside the others'; absent: 1; 0: it gets nothing new.
    weight: Optional[int] = None
    #: Its release, at most 64 bytes: one that fails can be told from the others.
    version: str = ""
    #: Services that it cannot do without, at most 16.
    needs: list[str] = field(default_factory=list)
    #: What it says of itself, at most 32 words of at most 256 bytes: programs choose instances by
    #: it.
    tags: list[str] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class ServiceRegisterResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class ServiceListRequest(Call["ServiceListResponse"]):
    """Calls synod.v1.Service/List. All instances, or those of one service."""

    _path = "/synod/v1/service/list"
    #: Empty: all.
    service: str = ""
    #: At most so many; 0: all.
    limit: int = 0
    #: Only those behind this one, `SERVICE/INSTANCE`, the last of an earlier answer; empty: from
    #: the first. They come in the order of these names.
    after: str = ""


@dataclass(repr=False, eq=False)
class ServiceInstance(Message):
    service: str = ""
    instance: str = ""
    session: int = 0
    address: str = ""
    mode: ServiceMode = ServiceMode.ACTIVE_PASSIVE
    health: InstanceHealth = InstanceHealth.NOT_CHECKED
    #: What the last check said that failed.
    why: str = ""
    #: Whether clients are to be sent to it.
    active: bool = False
    #: The fencing token of an active one, in mode ACTIVE_PASSIVE.
    token: int = 0
    #: Since when this is so: Unix time, ms.
    since_ms: int = 0
    #: Why its agent is taken to be silent; empty: it is not.
    silent: str = ""
    #: When its session ends unless it is renewed: ms of the cluster's clock of leases.
    ends_ms: int = 0
    #: Its share of the requests beside the others'; absent: 1; 0: it gets nothing new.
    weight: Optional[int] = None
    version: str = ""
    needs: list[str] = field(default_factory=list)
    tags: list[str] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class ServiceListResponse(Message):
    header: Optional[ResponseHeader] = None
    instances: list[ServiceInstance] = field(default_factory=list)
    #: There are more behind the last of these.
    more: bool = False


@dataclass(repr=False, eq=False)
class ServiceHealthRequest(Call["ServiceHealthResponse"]):
    """Calls synod.v1.Service/Health. How many instances of a service are there, healthy and
    active."""

    _path = "/synod/v1/service/health"
    service: str = ""


@dataclass(repr=False, eq=False)
class ServiceHealthResponse(Message):
    header: Optional[ResponseHeader] = None
    active: int = 0
    healthy: int = 0
    instances: int = 0


@dataclass(repr=False, eq=False)
class ServiceFailoverRequest(Call["ServiceFailoverResponse"]):
    """Calls synod.v1.Service/Failover. Asks the active instance to leave the office to another, and
    waits until one has followed: FAILED_PRECONDITION if nobody can, DEADLINE_EXCEEDED if nobody did
    within `wait_ms`."""

    _path = "/synod/v1/service/failover"
    service: str = ""
    #: The instance that shall follow; empty: whichever is next.
    to: str = ""
    #: How long to wait for it, ms; 0: 10 s.
    wait_ms: int = 0


@dataclass(repr=False, eq=False)
class ServiceFailoverResponse(Message):
    header: Optional[ResponseHeader] = None
    #: The instance that has followed, and its token.
    instance: str = ""
    token: int = 0


@dataclass(repr=False, eq=False)
class FileNode(Message):
    contents: bytes = b""
    #: The revision at which it was created: a node that was deleted and made again is another
    #: instance.
    instance: int = 0
    #: The revision at which its contents were written: it only grows, over instances too.
    generation: int = 0
    #: The fencing token of who holds its lock; 0: nobody does, or it was not asked for.
    lock_generation: int = 0
    #: How often its access list was changed: there are no access lists yet, so it is 0.
    acl_generation: int = 0
    #: CRC-32C of the contents; it was checked when they were read from the store.
    checksum: int = 0
    #: How often its contents were written since it was created.
    writes: int = 0
    #: The session that it ends with; 0: it stays.
    session: int = 0


@dataclass(repr=False, eq=False)
class FileGetRequest(Call["FileGetResponse"]):
    """Calls synod.v1.File/Get. Reads a node."""

    _path = "/synod/v1/file/get"
    path: str = ""
    #: Register this session for the contents (or the absence): no writer changes them before the
    #: registration is released or the session is over. 0: only read.
    cache_for: int = 0
    #: Tell the lock's generation too.
    lock: bool = False


@dataclass(repr=False, eq=False)
class FileGetResponse(Message):
    header: Optional[ResponseHeader] = None
    #: None if there is no such node.
    node: Optional[FileNode] = None
    #: The revision of the registration; 0: the session was not registered, because a writer waits
    #: or the node is ephemeral. Then it must not be cached.
    registered: int = 0


@dataclass(repr=False, eq=False)
class FileSetRequest(Call["FileSetResponse"]):
    """Calls synod.v1.File/Set. Writes a node's contents, and makes the node if there is none. It
    waits for the caches that hold what it changes. FAILED_PRECONDITION if something is not as
    expected, DEADLINE_EXCEEDED if caches did not answer in time; then nothing was written."""

    _path = "/synod/v1/file/set"
    path: str = ""
    contents: bytes = b""
    #: Only if there is no such node: ALREADY_EXISTS otherwise.
    absent: bool = False
    #: Only if its contents are of this generation; 0: of any.
    generation: int = 0
    #: Makes an ephemeral node, that ends with this session and has no children. 0: the node stays
    #: what it is; a new one stays.
    session: int = 0
    #: Only while the holder of this sequencer holds its lock.
    sequencer: str = ""
    #: Make the nodes above it that there are not.
    parents: bool = False
    #: Wait at most so long for caches, ms, up to 60,000; 0: 15,000, which is longer than a session
    #: lives by default.
    wait_ms: int = 0


@dataclass(repr=False, eq=False)
class FileSetResponse(Message):
    header: Optional[ResponseHeader] = None
    #: The generation of the contents from now on.
    generation: int = 0
    #: There was no such node before.
    created: bool = False


@dataclass(repr=False, eq=False)
class FileDeleteRequest(Call["FileDeleteResponse"]):
    """Calls synod.v1.File/Delete. Deletes a node without children: NOT_FOUND if there is none. It
    waits like Set."""

    _path = "/synod/v1/file/delete"
    path: str = ""
    #: Only if its contents are of this generation; 0: of any.
    generation: int = 0
    #: Only while the holder of this sequencer holds its lock.
    sequencer: str = ""
    #: See FileSetRequest.
    wait_ms: int = 0


@dataclass(repr=False, eq=False)
class FileDeleteResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class FileListRequest(Call["FileListResponse"]):
    """Calls synod.v1.File/List. The children of a node: none if there is no such node."""

    _path = "/synod/v1/file/list"
    #: Empty: the root.
    path: str = ""
    #: Register this session for the names; see FileGetRequest. 0: only read.
    cache_for: int = 0
    #: At most so many, which cannot be cached; 0: all, or RESOURCE_EXHAUSTED if there are over
    #: 10,000.
    limit: int = 0
    #: Only names behind this one, the last of an earlier answer.
    after: str = ""


@dataclass(repr=False, eq=False)
class FileChild(Message):
    #: The last name of its path.
    name: str = ""
    #: See FileNode.
    instance: int = 0
    #: See FileNode.
    session: int = 0


@dataclass(repr=False, eq=False)
class FileListResponse(Message):
    header: Optional[ResponseHeader] = None
    #: By name.
    children: list[FileChild] = field(default_factory=list)
    #: The revision of the registration; 0: the session was not registered, because a writer waits
    #: or a child is ephemeral. Then it must not be cached.
    registered: int = 0
    #: There are more behind the last of these.
    more: bool = False


@dataclass(repr=False, eq=False)
class FileEventsRequest(Streaming["FileEvent"]):
    """Calls synod.v1.File/Events. What happens to a node, its children and its lock, after it has
    happened. Changes that follow each other quickly are told as one."""

    _path = "/synod/v1/file/events"
    path: str = ""


@dataclass(repr=False, eq=False)
class FileEvent(Message):
    header: Optional[ResponseHeader] = None
    kind: FileEventKind = FileEventKind.UNSPECIFIED
    #: Of a child.
    name: str = ""
    #: Of the contents, the node's or the child's; 0: there are none.
    generation: int = 0
    sequencer: str = ""
    owner: str = ""


@dataclass(repr=False, eq=False)
class FileInvalidationsRequest(Streaming["FileInvalidation"]):
    """Calls synod.v1.File/Invalidations. For a client with a cache: what it must give up. Each is
    to be answered by Release, once the cache does not use it any more. NOT_FOUND ends the stream
    when the session is over."""

    _path = "/synod/v1/file/invalidations"
    session: int = 0


@dataclass(repr=False, eq=False)
class FileRegistration(Message):
    path: str = ""
    #: Of the names of its children; of its contents otherwise.
    children: bool = False
    #: The revision of the registration.
    registered: int = 0


@dataclass(repr=False, eq=False)
class FileInvalidation(Message):
    header: Optional[ResponseHeader] = None
    registration: Optional[FileRegistration] = None


@dataclass(repr=False, eq=False)
class FileReleaseRequest(Call["FileReleaseResponse"]):
    """Calls synod.v1.File/Release. Gives up what a session caches."""

    _path = "/synod/v1/file/release"
    session: int = 0
    #: At most 128. One that was renewed since is left alone.
    registrations: list[FileRegistration] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class FileReleaseResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class CellCreateRequest(Call["CellCreateResponse"]):
    """Calls synod.v1.Cells/Create. Makes a cell and waits until it has a leader.
    FAILED_PRECONDITION if main has keys below the prefix, or if a member is of a version that knows
    one cell only."""

    _path = "/synod/v1/cell/create"
    #: a-z, 0-9 and -, at most 64.
    name: str = ""
    #: The cell gets all keys that begin so.
    prefix: bytes = b""
    #: raft, paxos or zab; empty: as main.
    protocol: str = ""
    #: Bytes of keys and values at which writes are refused; 0: as main.
    quota_bytes: int = 0
    #: Every node also listens for this cell alone, at its ports for clients plus this number: there
    #: the cell is an etcd of its own, with all keys and leases. 0: it does not. At most 10000.
    port_offset: int = 0


@dataclass(repr=False, eq=False)
class CellCreateResponse(Message):
    cell: Optional[Cell] = None


@dataclass(repr=False, eq=False)
class CellChangeRequest(Call["CellChangeResponse"]):
    """Calls synod.v1.Cells/Change. Gives a cell another quota or other ports."""

    _path = "/synod/v1/cell/change"
    name: str = ""
    #: Both as in CellCreateRequest; not said: as it is. 0 bytes: no quota.
    quota_bytes: Optional[int] = None
    port_offset: Optional[int] = None


@dataclass(repr=False, eq=False)
class CellChangeResponse(Message):
    cell: Optional[Cell] = None


@dataclass(repr=False, eq=False)
class CellListRequest(Call["CellListResponse"]):
    """Calls synod.v1.Cells/List. All cells, main first."""

    _path = "/synod/v1/cell/list"


@dataclass(repr=False, eq=False)
class CellListResponse(Message):
    cells: list[Cell] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class CellRemoveRequest(Call["CellRemoveResponse"]):
    """Calls synod.v1.Cells/Remove. Removes a cell with its keys; main has the prefix again."""

    _path = "/synod/v1/cell/remove"
    name: str = ""
    #: Also if it has keys. They are lost.
    with_keys: bool = False


@dataclass(repr=False, eq=False)
class CellRemoveResponse(Message):
    pass


@dataclass(repr=False, eq=False)
class Cell(Message):
    #: 1 is main.
    number: int = 0
    name: str = ""
    prefix: bytes = b""
    protocol: str = ""
    #: The member that leads it, by name; empty: none is known here.
    leader: str = ""
    #: Where it stands, as the member knows that was asked.
    revision: int = 0
    #: Bytes of keys and values.
    size: int = 0
    #: See CellCreateRequest.
    port_offset: int = 0
    #: 0: none. That of main is a setting of the nodes.
    quota_bytes: int = 0
    #: NOSPACE: its quota is used up. CORRUPT: a member's data differ.
    alarms: list[str] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class TransactionRequest(Call["TransactionResponse"]):
    """Calls synod.v1.Transaction/Run. As etcd's Txn. Over several cells all reads of a branch come
    before its writes, and no old revision is read. UNAVAILABLE: nothing was done, unless it says
    that nobody knows."""

    _path = "/synod/v1/transaction/run"
    txn: Optional[TxnRequest] = None


@dataclass(repr=False, eq=False)
class TransactionResponse(Message):
    succeeded: bool = False
    responses: list[ResponseOp] = field(default_factory=list)
    #: The cells that it touched, by name.
    cells: list[str] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class TransactionListRequest(Call["TransactionListResponse"]):
    """Calls synod.v1.Transaction/List. Those that wait for a decision."""

    _path = "/synod/v1/transaction/list"


@dataclass(repr=False, eq=False)
class TransactionListResponse(Message):
    transactions: list[PendingTransaction] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class PendingTransaction(Message):
    #: Hexadecimal.
    id: str = ""
    #: The cell that has promised its part and holds its keys locked.
    cell: str = ""
    #: The cell that decides.
    home: str = ""
    #: Keys that it may write there.
    keys: list[bytes] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class GpuNeeds(Message):
    #: How many, all of one machine.
    count: int = 0
    #: How much of each, thousandths; 0: all of it. Others may have the rest.
    share_milli: int = 0
    #: A part of the model's name, or several parts with `|` between them; empty: any.
    model: str = ""
    #: Bytes that each must have at least.
    memory: int = 0


@dataclass(repr=False, eq=False)
class NodeConstraint(Message):
    #: The name of a node's attribute.
    attribute: str = ""
    value: str = ""
    #: It must not have this value, instead of having it.
    unlike: bool = False


@dataclass(repr=False, eq=False)
class ResourceNeeds(Message):
    #: Thousandths of a core.
    cores_milli: int = 0
    #: Bytes.
    memory: int = 0
    #: Bytes.
    disk: int = 0
    #: Bits a second.
    bandwidth: int = 0
    gpus: Optional[GpuNeeds] = None
    #: A port each: this one, or any (0).
    ports: list[int] = field(default_factory=list)
    #: Licences of the cluster: by name, how many.
    licences: dict[str, int] = field(default_factory=dict)
    #: What the node must be like.
    constraints: list[NodeConstraint] = field(default_factory=list)


@dataclass(repr=False, eq=False)
class GpuShare(Message):
    #: As programs call it.
    id: str = ""
    #: Thousandths.
    share_milli: int = 0


@dataclass(repr=False, eq=False)
class ResourceAcquireRequest(Call["ResourceAcquireResponse"]):
    """Calls synod.v1.Resource/Acquire. Asks for resources of one machine, and waits for them:
    DEADLINE_EXCEEDED when `wait_ms` is over, NOT_FOUND if there is no such session, ALREADY_EXISTS
    if the session asked for something else by the same `attempt`. A call that ends before its
    answer asks no more."""

    _path = "/synod/v1/resource/acquire"
    session: int = 0
    needs: Optional[ResourceNeeds] = None
    #: Wait at most so long, ms; 0: as long as the call lasts.
    wait_ms: int = 0
    #: The session's number for this grant, if the call may have to be made again: a call with the
    #: number of an earlier one goes on with it. 0: the server takes one.
    attempt: int = 0
    #: Among whom the cluster is shared fairly; empty: `default`.
    queue: str = ""
    #: 0 to 100: who comes first in a queue; absent: 50.
    priority: Optional[int] = None
    #: Who asks, for people to read; the session's name if empty.
    owner: str = ""


@dataclass(repr=False, eq=False)
class ResourceAcquireResponse(Message):
    header: Optional[ResponseHeader] = None
    #: Where.
    node: str = ""
    gpus: list[GpuShare] = field(default_factory=list)
    #: In the order in which they were asked for.
    ports: list[int] = field(default_factory=list)
    #: The fencing token: greater than that of whoever had any of it before.
    token: int = 0
    #: By which it is released.
    attempt: int = 0
    #: The key that stands for it in the keyspace, created at the revision `token`: it is there as
    #: long as nobody else can have what was granted.
    key: str = ""


@dataclass(repr=False, eq=False)
class ResourceReleaseRequest(Call["ResourceReleaseResponse"]):
    """Calls synod.v1.Resource/Release. Gives a grant back; nothing happens if there is none."""

    _path = "/synod/v1/resource/release"
    session: int = 0
    attempt: int = 0


@dataclass(repr=False, eq=False)
class ResourceReleaseResponse(Message):
    header: Optional[ResponseHeader] = None


@dataclass(repr=False, eq=False)
class ResourceListRequest(Call["ResourceListResponse"]):
    """Calls synod.v1.Resource/List. All grants, and who waits for one."""

    _path = "/synod/v1/resource/list"


@dataclass(repr=False, eq=False)
class ResourceGrant(Message):
    session: int = 0
    attempt: int = 0
    owner: str = ""
    #: When it was asked for: Unix time, ms.
    asked_ms: int = 0
    #: Empty: it waits.
    node: str = ""
    gpus: list[GpuShare] = field(default_factory=list)
    ports: list[int] = field(default_factory=list)
    token: int = 0


@dataclass(repr=False, eq=False)
class ResourceListResponse(Message):
    header: Optional[ResponseHeader] = None
    grants: list[ResourceGrant] = field(default_factory=list)
