"""The state of a Raft core as the checkers see it."""

from dataclasses import dataclass, field

from raftkv.raft.configuration import Configuration
from raftkv.raft.ready import Role

THREE = Configuration(voters=frozenset("abc"))


@dataclass
class FakeNode:
    """The checked values of a Raft core."""

    role: Role = Role.FOLLOWER
    current_term: int = 0
    voted_for: str | None = None
    commit_index: int = 0
    first_index: int = 1
    terms: list[int] = field(default_factory=list)
    configuration: Configuration = THREE
    configuration_index: int = 0
    may_lack_entries: bool = False

    @property
    def last_index(self) -> int:
        return self.first_index - 1 + len(self.terms)

    def term_at(self, index: int) -> int | None:
        place = index - self.first_index
        return self.terms[place] if 0 <= place < len(self.terms) else None
