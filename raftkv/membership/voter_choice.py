"""Chooses the voters of a cluster whose size ``discovery.voters`` states, while its machines are replaced.

For each new voter, one old machine may stop. So ``size`` voters must be a majority: there are at most ``2 * size - 1``.
A whole set of new machines gets all votes instead, and the old voters become *standbys*: learners that take over the
vote of an absent voter. :mod:`~raftkv.membership.learner_promotion` observes the members, and proposes the result.
"""

from collections.abc import Set as AbstractSet
from dataclasses import replace

from raftkv.raft.configuration import Configuration


def with_arrival(name: str, configuration: Configuration) -> Configuration:
    """Return a configuration in which a member is the newest machine."""
    arrivals = (*(each for each in configuration.arrivals if each != name), name)
    return replace(configuration, arrivals=arrivals, standbys=configuration.standbys - {name})


def with_voters(configuration: Configuration, voters: frozenset[str]) -> Configuration:
    """Return a configuration with these voters. The other voters become learners that may be promoted again."""
    demoted = configuration.voters - voters
    return replace(
        configuration,
        voters=voters,
        learners=(configuration.learners | demoted) - voters,
        promoting=(configuration.promoting | demoted) - voters,
    )


def choose_voters(
    configuration: Configuration,
    *,
    size: int,
    candidates: frozenset[str],
    absent: AbstractSet[str],
    reliable: AbstractSet[str],
) -> Configuration:
    """Return the next configuration; it has the same voters if there is nothing to do.

    Absent voters lose their votes only if standbys or new machines wait for them, or if a majority is at stake.

    :param configuration: the one in force; not joint.
    :param candidates: the learners that could be promoted now.
    :param absent: the members that are stopping, or have been silent for long.
    :param reliable: the members that can serve, and have just been heard.
    """
    standbys = candidates & configuration.standbys
    voters = configuration.voters | (candidates - standbys)
    if standbys or _whole_set(configuration, voters, size) or 2 * len(voters - absent) <= len(voters):
        substitutes = [*_oldest_first(configuration, standbys)[::-1], *_oldest_first(configuration, voters & absent)]
        voters = voters.difference(absent)
        voters = voters.union(substitutes[: max(size - len(voters), 0)])
    newest = _whole_set(configuration, voters, size)
    if not newest:
        return with_voters(configuration, voters)
    if not newest <= reliable:
        return configuration  # if most of them have just ended, the change could be neither committed nor undone
    return replace(with_voters(configuration, newest), standbys=configuration.standbys | (voters - newest))


def _oldest_first(configuration: Configuration, names: frozenset[str]) -> list[str]:
    return [
        *sorted(names.difference(configuration.arrivals)),
        *(each for each in configuration.arrivals if each in names),
    ]


def _whole_set(configuration: Configuration, voters: frozenset[str], size: int) -> frozenset[str]:
    """Return the newest ``size`` of these voters if they are no majority; otherwise none.

    Only recorded arrivals count, so a cluster that had more voters before its upgrade keeps them.
    """
    newest = [name for name in configuration.arrivals if name in voters][-size:]
    return frozenset(newest if len(voters) >= 2 * size and len(newest) == size else ())
