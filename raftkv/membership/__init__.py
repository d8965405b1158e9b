"""The members of the cluster and their addresses: founding, joining, and changes of the configuration.

- :mod:`~raftkv.membership.member_directory`: addresses of the members, and their update in the log by the leader.
- :mod:`~raftkv.membership.member_changes`: checks requests to change the members and computes the next configuration.
- :mod:`~raftkv.membership.membership_service`: carries out these requests.
- :mod:`~raftkv.membership.learner_promotion`: promotes learners that have caught up to voters.
- :mod:`~raftkv.membership.voter_choice`, :mod:`~raftkv.membership.vote_return`: replacing a whole set of machines.
- :mod:`~raftkv.membership.first_readiness`: a voter is ready when it votes, and is connected with the others.
- :mod:`~raftkv.membership.member_replacement`: reports silent members, and takes the votes of replaced machines.
- :mod:`~raftkv.membership.successor_check`: whether the other nodes could use a member as their leader.
- :mod:`~raftkv.membership.removal_watch`: detects that this node was removed.
- :mod:`~raftkv.membership.founding`, :mod:`~raftkv.membership.joining`: how a node without data finds its cluster.
- :mod:`~raftkv.membership.discovered_founding`, :mod:`~raftkv.membership.discovery_services`: ``discovery.source``.
"""

from raftkv.membership.founding import Founding, Rejoin
from raftkv.membership.joining import Joining, JoinRefused, join_request, joined_from
from raftkv.membership.learner_promotion import LearnerPromoter
from raftkv.membership.member_directory import AddressAnnouncer, MemberAddresses, MemberDirectory, NewerConfiguration
from raftkv.membership.membership_service import Membership
from raftkv.membership.removal_watch import RemovalWatch

__all__ = [
    "AddressAnnouncer",
    "Founding",
    "JoinRefused",
    "Joining",
    "LearnerPromoter",
    "MemberAddresses",
    "MemberDirectory",
    "Membership",
    "NewerConfiguration",
    "Rejoin",
    "RemovalWatch",
    "join_request",
    "joined_from",
]
