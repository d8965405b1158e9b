"""Compares the work of each request beside some things, and beside ten times as many."""

import re

from tests.unit.costs.crowded_node import CrowdedNode

SNAPSHOTS = "[Ss]napshot|Defragment"
LONGEST_TURN = ": longest turn"
_STEP_LINES = 50_000  # a few milliseconds; up to here a turn may grow, since few things do not fill a step
_REVISIONS = "deleted_keys|versions|late_versions|later_changes|locks"  # each of these has a revision
_PAST_RANGES = "prefix&revision|/v1/txn|Txn #2|Range(Stream)? #[47]|RPC range"
#: The costs that may grow: patterns for the things and for the requests, and the reason. If that ends with
#: "in steps", the longest turn may not grow.
EXPECTED = (
    (".*", SNAPSHOTS, "it saves the whole state"),
    (".*leases|locks", r"GET /v1/leases(\?consistency)?$|LeaseLeases", "it returns them"),
    ("users", "GET /v1/auth/(users|passwords)$|UserList", "it returns them"),
    ("users", "RoleList|RoleDelete|DELETE /v1/auth/roles", "it looks for the users of a role, and is rare"),
    ("users", "UserChangePassword", "it looks for an administrator, and a new feature level checks all names"),
    ("users", "AuthEnable", "like any change of a user or role, it looks for an administrator"),
    (".*leases|locks", "DELETE /v1/namespaces/", "it looks for the leases in it, among at most limits.maxLeases"),
    ("namespaces", "GET /v1/namespaces$|GET /metrics", "it returns them"),
    ("namespaces", "Maintenance/Status", "it adds up their sizes"),
    (f"{_REVISIONS}|users|namespaces", "GET /v1/audit", "a page examines up to 5,000 changes"),
    (_REVISIONS, r"from_revision|Watch #2", "a watch of the past reads all later changes, in steps"),
    ("deleted_keys", _PAST_RANGES, "a range of the past passes its deleted keys until they are compacted, in steps"),
    (_REVISIONS, "Range #7", "a count of the past examines the later changes or the range, whichever is less"),
    ("renewed_leases", "idle", "the noted deadline of each one is corrected when it is due, in steps"),
    ("connections", "Auth/|/auth/|/namespaces/", "a change of the accounts checks the user of each stream"),
    ("connections", "GET /v1/watches", "it returns them, up to its limit"),
    ("connections", "idle", "one comparison each second finds the connections whose deadline has passed"),
    ("waiters", "Auth/|/auth/|/namespaces/", "a change of the accounts checks each wait, which may depend on a lease"),
)


def growing(crowd: str, count: int, engine: str = "memory", only: str = "") -> dict[str, tuple[int, int]]:
    """Return the executed lines of the requests whose work grows more than threefold; likewise of their turns."""
    few, many = (CrowdedNode(engine).measure(crowd, each, only=only) for each in (count, 10 * count))
    found = {}
    for name in few:
        if many[name].lines > 3 * few[name].lines:
            found[name] = (few[name].lines, many[name].lines)
        if many[name].turn_lines > max(3 * few[name].turn_lines, _STEP_LINES):
            found[name + LONGEST_TURN] = (few[name].turn_lines, many[name].turn_lines)
    return found


def reason_for(crowd: str, request: str) -> str:
    """Return why a cost may grow; empty if it may not."""
    name = request.removesuffix(LONGEST_TURN)
    reasons = (why for crowds, names, why in EXPECTED if re.fullmatch(crowds, crowd) and re.search(names, name))
    reason = next(reasons, "")
    return "" if name != request and reason.endswith("in steps") else reason
