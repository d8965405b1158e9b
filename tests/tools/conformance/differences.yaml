# The tests that etcd passes and raftkv does not. A reason begins with its kind:
#   Rights         passing would weaken a right
#   Released       passing would change what a release does
#   Internals      the test needs etcd's internals
#   Unimplemented  the test needs a call that README.md or docs/etcd.md names as unimplemented

- reason: "Rights: only its creator and administrators may renew a lease or attach keys, which the creator can delete with it."
  tests:
    - etcd/server/TestV3AuthWithLeaseAttach
    - etcd/server/TestV3AuthWithLeaseRenew

- reason: "Released: a user lists its own leases; etcd refuses the call unless the user may read the keys of all leases."
  tests:
    - etcd/server/TestV3AuthLeaseLeases

- reason: "Released: every user may call Status; etcd allows it only to root."
  tests:
    - etcd/server/TestV3AuthMemberListAndStatus

- reason: "Released: a full quota refuses the write, but raises no alarm, since it concerns only one namespace."
  tests:
    - etcd/server/TestV3AuthAlarm

- reason: "Rights: a member's certificate must have a member's name, and this one has only an IP address."
  tests:
    - etcd/server/TestTLSReloadCopyIPOnly

- reason: "Rights: the role root is the built-in admin. The test passes, and then its cleanup deletes that role."
  tests:
    - aetcd/test_auth

- reason: >-
    Released: past revisions share a message only up to 64 KiB, so that clients with gRPC's usual limit can catch up.
    The test expects ten revisions of 1 MiB in one response, or the error that this size causes.
  tests:
    - etcd/clientv3/TestWatchFragmentDisable
    - etcd/clientv3/TestWatchFragmentDisableWithGRPCLimit
    - etcd/clientv3/TestWatchFragmentEnable
    - etcd/clientv3/TestWatchFragmentEnableWithGRPCLimit

- reason: "Released: while a watch catches up, its header has the last event's revision, so a client can resume after it."
  tests:
    - etcd/server/TestV3WatchProgressWaitsForSync

- reason: "Released: when the leader changes, a read asks the new one and succeeds; the test expects an error."
  tests:
    - etcd/connectivity/TestDropReadUnderNetworkPartition

- reason: "Released: an alarm that a client activates is only listed, and stops no writes."
  tests:
    - etcd/server/TestV3AlarmDeactivate

- reason: "Released: the format of the log limits the depth of transactions, and the test nests 128."
  tests:
    - etcd/server/TestV3TxnNestedPath

- reason: "Released: lease ids are positive; in the log, -1 means the present lease of a key."
  tests:
    - etcd/server/TestV3LeaseNegativeID

- reason: "Released: leases are listed by id, not by their end."
  tests:
    - etcd/server/TestV3LeaseLeases
    - etcd/lease/TestLeaseLeases

- reason: "Released: a follower passes MoveLeader on to the leader instead of refusing it."
  tests:
    - etcd/server/TestMoveLeaderError
    - etcd/clientv3/TestMaintenanceMoveLeader

- reason: "Released: the time of leases stands still during an election, but a new leader does not renew them."
  tests:
    - etcd/server/TestV3LeasePromote

- reason: "Released: a value has at most 4 MiB, so that it fits into the messages between nodes."
  tests:
    - etcd/clientv3/TestKVLargeRequests

- reason: "Released: an event at the compact revision has its prev_kv; the test expects the error that etcd's lack of it causes."
  tests:
    - kubernetes/etcd3/TestWatchFromZero
    - tenant/etcd3/TestWatchFromZero

- reason: "Internals: the test counts watchers by a debugging metric of etcd's store."
  tests:
    - etcd/server/TestV3WatchCancellation
    - etcd/server/TestV3WatchCloseCancelRace
    - etcd/clientv3/TestWatchCancelOnServer

- reason: "Internals: after the calls have behaved as expected, the test reads etcd's counter of requests by client version."
  tests:
    - etcd/clientv3/TestKVPutWithRequireLeader
    - etcd/clientv3/TestWatchWithRequireLeader

- reason: "Internals: the test follows a snapshot by the metrics of etcd's transport between members."
  tests:
    - etcd/server/TestV3WatchRestoreSnapshotUnsync

- reason: "Unimplemented: MemberAdd and MemberUpdate."
  tests:
    - etcd/clientv3/TestMemberAdd
    - etcd/clientv3/TestMemberAddForLearner
    - etcd/clientv3/TestMemberUpdate
    - etcd/clientv3/TestMemberAddWithExistingURLs

- reason: "Unimplemented: HashKV of a past revision."
  tests:
    - etcd/clientv3/TestCompactionHash

- reason: "Internals: the test opens a snapshot as etcd's database file."
  tests:
    - aetcd/test_snapshot
