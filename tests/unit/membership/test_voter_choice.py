"""Each condition of the choice of voters. Members are letters: ``abc`` are old, and ``zyx`` arrive in this order."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.membership.voter_choice import choose_voters, with_arrival, with_voters
from tests.unit.membership.lettered_members import configuration


def chosen(
    voters: str, *, ready: str = "", absent: str = "", unreliable: str = "", size: int = 3, **roles: str
) -> tuple[str, str]:
    """Return the next voters and standbys."""
    before = configuration(voters, **{"promoting": ready, **roles})
    reliable = before.members.keys() - {*absent, *unreliable}
    after = choose_voters(before, size=size, candidates=frozenset(ready), absent=set(absent), reliable=reliable)
    after.validate()
    return "".join(sorted(after.voters)), "".join(sorted(after.standbys & after.promoting))


class WholeSetTests(SynchronousTestCase):
    def test_bound(self) -> None:
        """New machines vote beside the old ones until the stated number would be no majority."""
        self.assertEqual(chosen("abcz", ready="y", arrivals="zy"), ("abcyz", ""))
        self.assertEqual(chosen("abzy", ready="x", arrivals="zyx"), ("abxyz", ""))
        self.assertEqual(chosen("abczy", ready="x", arrivals="zyx"), ("xyz", "abc"))
        self.assertEqual(chosen("abcdzy", ready="x", arrivals="dzyx", size=4), ("abcdxyz", ""))

    def test_newest(self) -> None:
        """The set consists of the last arrivals that can vote, and earlier standbys stay."""
        self.assertEqual(chosen("zyx", ready="abc", arrivals="zyxabcd", standbys="d"), ("abc", "dxyz"))

    def test_unrecorded(self) -> None:
        """Fewer recorded arrivals than a set take no votes."""
        self.assertEqual(chosen("abcdz", ready="y", arrivals="zy"), ("abcdyz", ""))

    def test_unreliable(self) -> None:
        """Nothing changes while a node of the set cannot serve; the old ones do not matter."""
        self.assertEqual(chosen("abczy", ready="x", arrivals="zyx", unreliable="z"), ("abcyz", ""))
        self.assertEqual(chosen("abczy", ready="x", arrivals="zyx", unreliable="abc"), ("xyz", "abc"))

    def test_absent_voter_makes_room(self) -> None:
        """An absent voter, old or new, loses its vote before any running one, and becomes no standby."""
        self.assertEqual(chosen("abczy", ready="x", arrivals="zyx", absent="a"), ("bcxyz", ""))
        self.assertEqual(chosen("abczy", ready="x", arrivals="zyx", absent="z"), ("abcxy", ""))


class AbsenceTests(SynchronousTestCase):
    def test_minority(self) -> None:
        """An absent minority keeps its votes; a learner that gets a vote counts as present."""
        self.assertEqual(chosen("abczy", absent="zy"), ("abcyz", ""))
        self.assertEqual(chosen("abcz", ready="y", absent="ab"), ("abcyz", ""))

    def test_half(self) -> None:
        """An absent half loses its votes, except the oldest ones that the stated number needs."""
        self.assertEqual(chosen("abzy", absent="zy", arrivals="zy"), ("abz", ""))
        self.assertEqual(chosen("abzy", absent="ay", arrivals="a"), ("byz", ""))
        self.assertEqual(chosen("abc", absent="bc"), ("abc", ""))
        self.assertEqual(chosen("zyx", standbys="a", absent="azy"), ("xyz", "a"))

    def test_standby(self) -> None:
        """The newest standby that is ready takes the vote of an absent voter, and only that."""
        roles = {"standbys": "abc", "arrivals": "bazyx"}
        self.assertEqual(chosen("zyx", ready="abc", **roles), ("xyz", "abc"))
        self.assertEqual(chosen("zyx", ready="abc", absent="z", **roles), ("axy", "bc"))
        self.assertEqual(chosen("zyx", ready="bc", absent="z", **roles), ("bxy", "ac"))
        self.assertEqual(chosen("zyx", ready="c", absent="zy", **roles), ("cxz", "ab"))

    def test_surplus(self) -> None:
        """Beside a ready standby, a surplus voter that is absent loses its vote without a substitute."""
        self.assertEqual(chosen("cdzyx", ready="ab", standbys="ab", absent="z"), ("cdxy", "ab"))
        self.assertEqual(chosen("cdzyx", standbys="ab", absent="z"), ("cdxyz", "ab"))


class RoleTests(SynchronousTestCase):
    def test_arrival(self) -> None:
        """A standby that arrives again is the newest machine, and no standby."""
        after = with_arrival("a", configuration("zyx", standbys="ab", arrivals="azy"))
        self.assertEqual((after.arrivals, after.standbys), (tuple("zya"), {"b"}))

    def test_demotion(self) -> None:
        """A demoted voter may be promoted again, and a permanent learner stays one."""
        after = with_voters(configuration("abc", promoting="zy", learners="l"), frozenset("bcz"))
        self.assertEqual(after, configuration("bcz", promoting="ay", learners="l"))
