"""Configurations whose members are single letters."""

from raftkv.raft.configuration import Configuration, Member


def configuration(
    voters: str, *, learners: str = "", promoting: str = "", standbys: str = "", arrivals: str = ""
) -> Configuration:
    """Return one in which standbys are also to be promoted, and those to be promoted are also learners."""
    return Configuration(
        members={name: Member(id=name) for name in voters + learners + promoting + standbys},
        voters=frozenset(voters),
        learners=frozenset(learners + promoting + standbys),
        promoting=frozenset(promoting + standbys),
        standbys=frozenset(standbys),
        arrivals=tuple(arrivals),
    )
