"""Three simulated nodes with a memory limit and two tenants."""

from itertools import count

from raftkv.kvstore import commands as c
from raftkv.kvstore.account_commands import set_namespace
from raftkv.kvstore.callers import NODE
from raftkv.kvstore.commands import in_session
from raftkv.server.node import assemble
from raftkv.server.state.leader_tasks import AnswerCleanup
from tests.simulator.cluster import ClusterSettings, SimulatedCluster
from tests.simulator.features.memory_limits import SimulatedMemory
from tests.simulator.network import NetworkSettings
from tests.unit.server.trio import NAMES, TrioTestCase

LIMIT_BYTES = 4 * 1024 * 1024
READING = c.transaction([], [c.get(b"config"), c.delete(b"job")])


class LimitedTestCase(TrioTestCase):
    """The namespaces ``blue`` and ``db``, each with a value of 15 kB, on nodes with a memory limit.

    :cvar forgets_answers: if not, the leader's cleanup does not run, as if it could not keep up.
    """

    settings = ClusterSettings()
    forgets_answers = False

    def setUp(self):
        if not self.forgets_answers:
            self.patch(AnswerCleanup, "tick", lambda cleanup: None)
        self.memories = {name: SimulatedMemory(size_bytes=LIMIT_BYTES) for name in NAMES}
        self.numbers = count()
        self.cluster = SimulatedCluster(
            settings=self.settings, network_settings=NetworkSettings(), seed=1, compose=self._compose
        )
        self.cluster.start_all()
        self.leader = self.stabilize()
        self.follower = next(name for name in NAMES if name != self.leader)
        self.prepare()

    def prepare(self):
        for namespace in ("blue", "db"):
            self.send([set_namespace(namespace, max_bytes=2**20)], "default")
            self.send([c.put(b"config", bytes(15_000))], namespace)

    def _compose(self, config, world):
        return self.memories[config.node_id].compose(assemble, config, world)

    @property
    def store(self):
        return self.replica(self.stabilize()).state()

    def wait(self, answers, number=1):
        self.assertTrue(self.cluster.clock.run_while(lambda: len(answers) < number, limit_seconds=20))
        return answers[0]

    def begin(self, sent, namespace, answers, name=None):
        name, caller = name or self.stabilize(), NODE._replace(namespace=namespace)
        self.run_in(name, lambda: self.replica(name).write(sent, answers.append, caller=caller))

    def send(self, sent, namespace="blue", name=None):
        """Return the first result of a write, or its error."""
        answers = []
        self.begin(sent, namespace, answers, name)
        outcome = self.wait(answers)
        return outcome if isinstance(outcome, Exception) else outcome[0]

    def new(self, command):
        """Return a command as the first one of a new client."""
        return in_session(b"new %d" % next(self.numbers), 0, command)

    def flood(self, command, writes, *, size=1, namespace="blue"):
        """Send writes of new clients until one is refused; return its error."""
        for _ in range(writes):
            if isinstance(outcome := self.send([self.new(command) for _ in range(size)], namespace), Exception):
                return outcome
        return None

    def use(self, share):
        for memory in self.memories.values():
            memory.buffer_bytes = int(share * memory.size_bytes)
        self.run_for(2)

    def snapshot_bytes(self):
        return sum(map(len, self.store.capture()))

    def assert_same_state(self):
        self.run_for(1)
        self.assertEqual(len({self.replica(name).state().digest() for name in NAMES}), 1)
