"""Full disks: their effect on leadership, appends and replication (B50)."""

import random
from collections.abc import Sequence

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import DiskFull, ProposalDropped
from raftkv.raft.disk_condition import DiskRoom, LogRoom, Room
from raftkv.raft.log import entry_size
from raftkv.raft.messages import AppendEntries, AppendEntriesResponse, Entry, EntryKind, Heartbeat, HeartbeatResponse
from raftkv.raft.ready import Role
from tests.unit.raft.cluster import Cluster, configuration, entry, log_of, make_node
from tests.unit.raft.single_core import append_entries, persisted, taken

ELECTION_TICKS = 10
GIB, MIB = 1 << 30, 1 << 20


class DiskRoomTests(SynchronousTestCase):
    """Entries that fit into a budget."""

    def setUp(self) -> None:
        self.room = DiskRoom()
        self.entries = [entry(index, 1, bytes(100)) for index in range(1, 6)]

    def spend(self, entries: Sequence[Entry]) -> None:
        self.room.spend(entries, sum(map(entry_size, entries)))

    def test_room(self) -> None:
        """Without a measurement everything fits."""
        for level in (Room.AMPLE, Room.SCARCE):
            self.room.note(level, None)
            self.spend(self.entries)
            self.assertEqual(len(self.room.fitting(self.entries)), 5)
            self.assertTrue(self.room.fits(1 << 40))

    def test_budget(self) -> None:
        """Entries fit as long as their total size is within the budget, at every level."""
        for level in Room:
            self.check_budget(level)

    def check_budget(self, level: Room) -> None:
        self.room.note(level, LogRoom.of_bytes(600))
        self.assertEqual(len(self.room.fitting(self.entries)), 3)
        self.spend(self.entries[:2])
        self.assertEqual(len(self.room.fitting(self.entries[2:])), 1)
        self.assertTrue(self.room.fits(100))
        self.assertFalse(self.room.fits(113))
        self.spend(self.entries[:2])
        self.assertEqual(len(self.room.fitting(self.entries)), 0)
        self.room.note(level, LogRoom.of_bytes(400))
        self.assertEqual(len(self.room.fitting(self.entries)), 2)

    def test_told(self) -> None:
        """Only a change of the level is reported."""
        told = [self.room.note(level, None) for level in (Room.AMPLE, Room.NONE, Room.NONE, Room.SCARCE)]
        self.assertEqual(told, [False, True, False, True])


class LogRoomTests(SynchronousTestCase):
    """Segments of 4,096 bytes, of which a batch of up to 1,024 may leave the end empty."""

    def test_ordinary(self) -> None:
        """An entry that does not fit into the segment uses a whole new one."""
        room = LogRoom(300, 4096, 4096, 1024).without(104)
        self.assertEqual((room.begun_bytes, room.more_bytes), (100, 4096))
        room = room.without(104)
        self.assertEqual((room.begun_bytes, room.more_bytes), (4096 - 512 - 1024 - 100, 0))
        self.assertFalse(room.is_exceeded)
        self.assertTrue(room.without(900).without(900).without(900).is_exceeded)

    def test_large(self) -> None:
        """An entry larger than a batch uses its own, larger segment."""
        self.assertFalse(LogRoom(4000, 7000, 4096, 1024).without(2000).is_exceeded)
        room = LogRoom(4000, 7000, 4096, 1024).without(2000)
        self.assertEqual((room.begun_bytes, room.more_bytes), (4096, 7000 - 4096 - 512 - 2096))
        self.assertTrue(LogRoom(4000, 6703, 4096, 1024).without(2000).is_exceeded)

    def test_behind_what_waits(self) -> None:
        """Waiting writes use their segments first."""
        room = LogRoom(-3000, 8192, 4096, 1024).without_bytes(0)
        self.assertEqual((room.begun_bytes, room.more_bytes), (2 * 2560 - 3000, 0))
        self.assertTrue(LogRoom(-3000, 8191, 4096, 1024).without_bytes(0).is_exceeded)


class LookTests(SynchronousTestCase):
    """Entries that are appended during a check of the disk, and disks with ample space."""

    def setUp(self) -> None:
        self.room = DiskRoom()
        self.entry = entry(1, 1, bytes(904))  # a thousand bytes on the disk

    def append(self, count: int = 1) -> None:
        self.room.spend([self.entry] * count, count * entry_size(self.entry))

    def fitting(self) -> int:
        return len(self.room.fitting([self.entry] * 100))

    def test_taken_meanwhile(self) -> None:
        """Entries that were not written when a measurement began, or were appended since, are subtracted from its
        result.
        """
        self.room.note(Room.AMPLE, LogRoom.of_bytes(50_000))
        self.append(7)
        self.room.begin_look([self.entry] * 2)
        self.append(3)
        self.room.note(Room.AMPLE, LogRoom.of_bytes(50_000))
        self.assertEqual(self.fitting(), 45)
        self.append(7)
        self.room.note(Room.AMPLE, LogRoom.of_bytes(50_000))
        self.assertEqual(self.fitting(), 50)

    def test_first_look(self) -> None:
        """For entries that were appended uncounted during a measurement, several times their size is subtracted."""
        self.room.begin_look([])
        self.append(3)
        self.room.note(Room.AMPLE, LogRoom(9500, 11 * 3 * 936, 4096, 1024))
        self.assertEqual(self.fitting(), 9)

    def test_wants_another(self) -> None:
        """Another measurement is wanted when half of the space is used or an entry does not fit."""
        self.room.note(Room.AMPLE, LogRoom.of_bytes(50_000))
        self.append(25)
        self.assertFalse(self.room.look_wanted)
        self.append()
        self.assertTrue(self.room.look_wanted)
        self.room.note(Room.AMPLE, LogRoom.of_bytes(50_000))
        self.assertFalse(self.room.look_wanted)
        self.assertEqual(self.fitting(), 50)
        self.assertTrue(self.room.look_wanted)
        self.room.note(Room.AMPLE, LogRoom.of_bytes(50_000))
        self.assertFalse(self.room.fits(50_000))
        self.assertTrue(self.room.look_wanted)

    def test_lacks(self) -> None:
        """A refused entry lacks space if it does not fit into the measured space and nothing was appended since."""
        self.room.note(Room.AMPLE, LogRoom.of_bytes(999))
        self.assertFalse(self.room.lacks(LogRoom.of_bytes(10)))
        self.assertEqual(self.fitting(), 0)
        self.assertTrue(self.room.lacks(LogRoom.of_bytes(999)))
        self.assertFalse(self.room.lacks(LogRoom.of_bytes(1000)))
        self.room.begin_look([])
        self.assertTrue(self.room.lacks(LogRoom.of_bytes(999)))
        self.room.spend([entry(1, 1, b"")], 32)
        self.assertFalse(self.room.lacks(LogRoom.of_bytes(999)))
        self.room.note(Room.AMPLE, LogRoom.of_bytes(999))
        self.assertFalse(self.room.lacks(LogRoom.of_bytes(10)))

    def test_a_leader_lacks(self) -> None:
        """The same applies to an entry that a leader has refused."""
        self.room.note(Room.AMPLE, LogRoom.of_bytes(999))
        self.assertTrue(self.room.fits(900))
        self.assertFalse(self.room.lacks(LogRoom.of_bytes(10)))
        self.assertFalse(self.room.fits(904))
        self.assertTrue(self.room.lacks(LogRoom.of_bytes(999)))
        self.assertFalse(self.room.lacks(LogRoom.of_bytes(1000)))

    def test_plenty(self) -> None:
        """With plenty of space, entries are not counted one by one."""
        self.room.note(Room.AMPLE, LogRoom(0, 100 * GIB, 64 * MIB, 8 * MIB))
        self.patch(LogRoom, "without", None)
        for _ in range(5):
            self.assertEqual(self.fitting(), 100)
            self.assertTrue(self.room.fits(MIB))
            self.room.spend([self.entry], GIB)
        self.assertFalse(self.room.look_wanted)

    def test_end_of_plenty(self) -> None:
        """With less space, entries are counted, and another measurement is wanted early."""
        self.room.note(Room.AMPLE, LogRoom(0, 100 * GIB, 64 * MIB, 8 * MIB))
        while not self.room.look_wanted:
            self.room.spend([self.entry], 200 * MIB)
        self.assertEqual(self.fitting(), 100)
        large = entry(1, 1, bytes(64 * MIB))
        taken = 0
        while self.room.fits(64 * MIB) and taken < 100:
            self.room.spend([large], entry_size(large))
            taken += 1
        self.assertTrue(10 < taken < 60, f"{taken} of 64 MiB")


class FollowerTests(SynchronousTestCase):
    """A follower whose disk is full."""

    def setUp(self) -> None:
        self.node = make_node(entries=log_of(1, 1), term=1)
        self.node.note_room(Room.NONE, LogRoom.of_bytes(250))

    def answers(self) -> list[AppendEntriesResponse]:
        return [m for m in persisted(self.node) if isinstance(m, AppendEntriesResponse)]

    def test_acknowledges_what_fits(self) -> None:
        """A follower accepts, acknowledges and commits only the entries that fit."""
        entries = tuple(entry(index, 1, bytes(10)) for index in (3, 4, 5, 6))
        self.node.step(append_entries(1, *entries, prev=(2, 1), commit=6))
        self.assertEqual([(answer.success, answer.match_index) for answer in self.answers()], [(True, 4)])
        self.assertEqual((self.node.last_index, self.node.commit_index), (4, 4))

    def test_truncates_for_something_only(self) -> None:
        """Conflicting entries remain if there is no space for their replacement."""
        self.node.step(append_entries(2, entry(2, 2, bytes(500)), prev=(1, 1), commit=2))
        self.assertEqual([(answer.success, answer.match_index) for answer in self.answers()], [(True, 1)])
        self.assertEqual((self.node.last_index, self.node.term_at(2), self.node.commit_index), (2, 1, 1))

    def test_elections_go_on(self) -> None:
        """A new leader's first entry and configurations are accepted without space, since reads need them."""
        self.node.note_room(Room.NONE, LogRoom.of_bytes(0))
        self.node.step(append_entries(2, entry(3, 2, b"", EntryKind.NOOP), prev=(2, 1), commit=3))
        self.assertEqual(self.node.commit_index, 3)
        self.node.step(append_entries(2, entry(4, 2, b"x"), prev=(3, 2), commit=4))
        self.assertEqual(self.node.commit_index, 3)

    def test_overdrawn(self) -> None:
        """A follower knows when its log has used more space than measured."""
        self.node.note_room(Room.NONE, LogRoom.of_bytes(96))
        for index, has_overdrawn in ((3, False), (4, True)):
            self.node.step(append_entries(2, entry(index, 2, b"", EntryKind.NOOP), prev=(index - 1, 1 + index // 4)))
            self.assertEqual((self.node.last_index, self.node.has_overdrawn), (index, has_overdrawn))

    def test_says_so(self) -> None:
        """Responses to heartbeats report the disk space to the leader."""
        self.node.step(Heartbeat(term=1, sender="b", to="a", commit_index=0))
        (answer,) = (m for m in taken(self.node).messages if isinstance(m, HeartbeatResponse))
        self.assertEqual(answer.room, Room.NONE)


class ClusterTests(SynchronousTestCase):
    """Three servers, some of them with full disks."""

    def setUp(self) -> None:
        self.cluster = Cluster("a", "b", "c", election_ticks=ELECTION_TICKS)
        self.cluster.elect("a")

    def live(self, ticks: int) -> None:
        for _ in range(ticks):
            self.cluster.tick()
            self.cluster.stabilize()

    def note(self, room: Room, *names: str, budget_bytes: int = 0) -> None:
        budget = LogRoom.of_bytes(budget_bytes) if room is Room.NONE else None
        for name in names:
            self.cluster.do(name, lambda node: node.note_room(room, budget))

    def fill(self, *names: str, budget_bytes: int = 0) -> None:
        self.note(Room.NONE, *names, budget_bytes=budget_bytes)
        self.live(2)

    # -- who leads ---------------------------------------------------------------------------------------------------

    def test_hands_over(self) -> None:
        """A leader whose disk is nearly full transfers leadership."""
        self.note(Room.SCARCE, "a")
        self.assertTrue(self.cluster["a"].disk_lacks_room)
        self.live(3)
        self.assertEqual((self.cluster["a"].role, self.cluster["b"].role), (Role.FOLLOWER, Role.LEADER))
        self.assertEqual(self.cluster["b"].current_term, 2)

    def test_nobody_has_more(self) -> None:
        """If no server has more space, leadership does not change."""
        self.note(Room.SCARCE, "a", "b", "c")
        self.live(10 * ELECTION_TICKS)
        self.assertEqual((self.cluster["a"].role, self.cluster["a"].current_term), (Role.LEADER, 1))
        self.cluster.propose("a", b"x")
        self.live(1)
        self.assertEqual(self.cluster["c"].commit_index, 2)

    def test_full_gives_way_to_nearly_full(self) -> None:
        """A leader with a full disk transfers leadership to a server whose disk is nearly full."""
        self.note(Room.SCARCE, "a", "b")
        self.note(Room.NONE, "c")
        self.live(3)
        self.assertIs(self.cluster["a"].role, Role.LEADER)
        self.fill("a")
        self.live(2)
        self.assertIs(self.cluster["b"].role, Role.LEADER)

    def test_who_is_cut_off_is_not_asked(self) -> None:
        """Leadership is not transferred to a server that was not heard for an election timeout."""
        self.live(2)
        self.cluster.crash("b")
        self.note(Room.SCARCE, "c")
        self.live(ELECTION_TICKS)
        self.note(Room.SCARCE, "a")
        self.live(3)
        self.assertIs(self.cluster["a"].role, Role.LEADER)
        self.assertIsNone(self.cluster["a"].transferring_to)

    def test_one_attempt(self) -> None:
        """If a successor never catches up, there is one attempt; then writes are refused."""
        leader = self.cluster["a"]
        self.note(Room.SCARCE, "c")
        self.live(2)
        held_back = 0
        self.cluster.propose("a", b"x")
        self.note(Room.NONE, "a", budget_bytes=10_000)
        self.assertFalse(leader.cluster_lacks_room)
        self.assertRaises(ProposalDropped, leader.propose, b"x")
        self.assertEqual(leader.transferring_to, "b")
        for _ in range(4 * ELECTION_TICKS):
            self.cluster.tick()
            self.cluster.stabilize(disks="ac")
            held_back += leader.transferring_to is not None
        self.assertIs(leader.role, Role.LEADER)
        self.assertTrue(0 < held_back <= ELECTION_TICKS)
        self.assertTrue(leader.cluster_lacks_room)
        self.assertRaises(DiskFull, leader.propose, b"y")
        leader.propose(b"z", needs_room=False)

    def test_hesitates(self) -> None:
        """With less space, a server campaigns later, whatever its random timeout."""
        for seed in range(20):
            cluster = self.cluster = Cluster("a", "b", "c", election_ticks=ELECTION_TICKS, seed=seed)
            levels = [Room.NONE, random.Random(seed).choice((Room.SCARCE, Room.NONE))]
            for name, level in zip("ab", levels, strict=True):
                self.note(level, name)
            self.live(2 * ELECTION_TICKS)
            self.assertEqual((cluster["c"].role, cluster["c"].current_term), (Role.LEADER, 1), f"seed {seed}")

    def test_leads_where_nobody_else_can(self) -> None:
        """A server with a full disk campaigns if no other one does, and serves reads."""
        self.cluster.crash("a")
        self.note(Room.NONE, "b", "c")
        self.live(8 * ELECTION_TICKS)
        self.assertIn(Role.LEADER, (self.cluster["b"].role, self.cluster["c"].role))

    def test_room_again(self) -> None:
        """When it has space again, a server behaves like any other."""
        self.note(Room.NONE, "b", "c")
        self.note(Room.AMPLE, "b", "c")
        self.cluster.do("a", lambda node: node.transfer_leadership("b"))
        self.cluster.stabilize()
        self.assertIs(self.cluster["b"].role, Role.LEADER)

    # -- what is written ---------------------------------------------------------------------------------------------

    def test_one_full_follower(self) -> None:
        """Writes continue without a follower whose disk is full. It gets only the commit index and catches up later."""
        self.fill("c")
        for _ in range(5):
            self.cluster.propose("a", b"x" * 100)
            self.live(1)
        self.assertFalse(self.cluster["a"].cluster_lacks_room)
        self.assertEqual((self.cluster["a"].commit_index, self.cluster["b"].last_index), (6, 6))
        self.assertEqual(self.cluster["c"].last_index, 1)
        self.assertIs(self.cluster["a"].progress()["c"].room, Room.NONE)
        self.note(Room.AMPLE, "c")
        self.live(3)
        self.assertEqual(self.cluster["c"].last_index, 6)

    def test_spared_follower_votes_and_confirms(self) -> None:
        """A follower with a full disk still counts for reads and elections."""
        self.fill("c", budget_bytes=10_000)
        self.cluster.crash("b")
        number = self.cluster.read("a")
        self.live(1)
        self.assertEqual(self.cluster.servers["a"].reads, {number: 1})

    def test_no_room_before_the_next_look(self) -> None:
        """A follower without space gets entries once for each message that it sends."""
        self.live(2)
        self.cluster.do("c", lambda node: node.note_room(Room.AMPLE, LogRoom.of_bytes(0)))
        for _ in range(20):
            self.cluster.propose("a", bytes(100_000))
        self.cluster.stabilize()
        behind = self.cluster["a"].last_index
        self.assertLess(self.cluster["c"].last_index, behind)
        self.cluster.do("c", lambda node: node.note_room(Room.AMPLE, None))
        self.live(3)
        self.assertEqual(self.cluster["c"].last_index, behind)

    def test_majority_full(self) -> None:
        """If the voters with space are no majority, only writes that free space are accepted."""
        self.fill("b", "c", budget_bytes=10_000)
        leader = self.cluster["a"]
        self.assertTrue(leader.cluster_lacks_room)
        self.assertRaises(DiskFull, leader.propose, b"x")
        self.assertEqual(leader.last_index, 1)
        self.cluster.do("a", lambda node: node.propose(b"y", needs_room=False))
        self.live(1)
        self.assertEqual((leader.commit_index, self.cluster["b"].commit_index, self.cluster["c"].last_index), (2, 2, 2))
        self.note(Room.SCARCE, "c")
        self.live(2)
        self.assertFalse(leader.cluster_lacks_room)
        self.cluster.propose("a", b"z")
        self.live(1)
        self.assertEqual(leader.commit_index, 3)

    def test_the_one_with_room_is_away(self) -> None:
        """An inactive voter with space does not replace a full one."""
        self.fill("b", budget_bytes=10_000)
        leader = self.cluster["a"]
        self.assertFalse(leader.cluster_lacks_room)
        self.cluster.crash("c")
        self.live(ELECTION_TICKS)
        self.assertTrue(leader.cluster_lacks_room)
        self.assertRaises(DiskFull, leader.propose, b"x")

    def test_away_is_not_full(self) -> None:
        """If no disk is full, no write is refused for lack of space, however few voters are active."""
        for name in "bc":
            self.cluster.crash(name)
        for _ in range(ELECTION_TICKS - 1):
            self.cluster.tick()
        self.assertFalse(self.cluster["a"].cluster_lacks_room)
        self.cluster.propose("a", b"x")

    def test_full_learner(self) -> None:
        """The full disk of a learner does not count, even while the leader has heard no other voter for long."""
        members = configuration("a", "b", "c", learners=("d",))
        self.cluster = Cluster("a", "b", "c", "d", members=members, election_ticks=ELECTION_TICKS)
        self.cluster.elect("a")
        self.fill("d")
        for name in "bc":
            self.cluster.crash(name)
        for _ in range(2 * ELECTION_TICKS):
            self.live(1)
            self.assertFalse(self.cluster["a"].cluster_lacks_room)

    def test_leader_full(self) -> None:
        """A leader with a full disk refuses writes that need space, and everything that exceeds its budget."""
        self.fill("a", "b", "c", budget_bytes=400)
        leader = self.cluster["a"]
        self.assertIs(leader.role, Role.LEADER)
        self.assertRaises(DiskFull, leader.propose, b"x")
        self.cluster.do("a", lambda node: node.propose(bytes(200), needs_room=False))
        self.assertRaises(DiskFull, leader.propose, bytes(200), needs_room=False)
        self.live(1)
        self.assertEqual(leader.commit_index, 2)

    def test_leader_full_alone(self) -> None:
        """A leader with a full disk first tries to transfer leadership, and refuses writes that need space if that
        fails.
        """
        leader = self.cluster["a"]
        self.note(Room.NONE, "a", budget_bytes=10_000)
        self.assertTrue(leader.cluster_lacks_room, "nobody has said yet that there is more room")
        self.live(2)
        self.assertIs(self.cluster["b"].role, Role.LEADER)

    def test_reads_after_an_election(self) -> None:
        """With all disks full a new leader is elected, commits its first entry, and answers linearizable reads."""
        self.fill("a", "b", "c")
        self.cluster.crash("a")
        self.live(8 * ELECTION_TICKS)
        name = next(name for name in "bc" if self.cluster[name].role is Role.LEADER)
        number = self.cluster.read(name)
        self.live(1)
        self.assertEqual(self.cluster.servers[name].reads, {number: 2})

    def test_no_snapshot_for_a_full_disk(self) -> None:
        """A follower with a full disk is sent no snapshot."""
        self.fill("c")
        for _ in range(5):
            self.cluster.propose("a", b"x")
            self.live(1)
        self.cluster.do("a", lambda node: (node.snapshot_taken(5), node.compact(5)))
        self.live(3)
        offers = [event for event in self.cluster.servers["a"].events if "sending a snapshot" in event]
        self.assertEqual(offers, [])

    def test_appends_only_to_who_can(self) -> None:
        """A follower with a full disk is sent no entries."""
        self.fill("c")
        node = self.cluster["a"]
        node.propose(b"x")
        sent = [m for m in node.take_ready().messages if isinstance(m, AppendEntries)]
        self.assertEqual([(m.to, len(m.entries)) for m in sent], [("b", 1)])
