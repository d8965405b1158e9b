"""``raftkv role set`` and ``user set`` beside other changes, and beside a node of the last release."""

from raftkv.cli import user_commands
from tests.functional.commands import CommandTestCase
from tests.functional.processes import STEADY
from tests.support.released.programs import MixedClusterTestCase


def as_administrator(node):
    """Create an administrator, and return the variables of its commands."""
    node.control("PUT", "/v1/auth/users/alice", {"roles": ["admin"]})
    token = node.control("POST", "/v1/auth/tokens", {"user": "alice"}).json["token"]
    return {"RAFTKV_ADDRESSES": node.url, "RAFTKV_TOKEN": token}


def assert_parallel_grants(test, nodes):
    """Add twenty grants at once to the role ``app``, and check that all stay."""
    commands = [
        test.spawn("role", "set", "app", "--grant", f"read:{number}/", "--timeout", "60", "-a", node.url)
        for number, node in enumerate((nodes * 7)[:20])
    ]
    for command in commands:
        test.assertEqual(command.wait(120), 0, command.stdout.read())
    (role,) = test.documents("role show app")
    test.assertCountEqual([grant["prefix"] for grant in role["grants"]], [f"{number}/" for number in range(20)])


class ParallelTests(CommandTestCase):
    def test_grants(self):
        """Twenty parallel grants through three nodes of a fresh cluster all stay."""
        nodes = self.make_cluster(**STEADY)
        self.variables = as_administrator(nodes[0])
        self.call("role add app")
        assert_parallel_grants(self, nodes)


class InterruptedTests(CommandTestCase):
    """Another command runs between the read and the write of a command."""

    def setUp(self):
        super().setUp()
        self.start_node()
        self.variables = as_administrator(self.nodes[0])
        self.call("role add app")
        self.call("user add bob --no-password --role admin")

    def during_prompt(self, line):
        """Let each prompt for a password run a command; return a list with an element for each prompt."""
        prompts = []

        def read_password(is_new):
            prompts.append(self.call(line))
            return "a long enough password"

        self.patch(user_commands, "read_password", read_password)
        return prompts

    def test_removed_role(self):
        """A role that was removed meanwhile does not return, and the password is asked for once."""
        (before,) = self.documents("user show bob")
        prompts = self.during_prompt("user set bob --remove-role admin")
        self.call("user set bob --add-role app --password")
        self.assertEqual(self.documents("user show bob"), [{**before, "roles": ["app"], "has_password": True}])
        self.assertEqual(len(prompts), 1)

    def test_removed_user(self):
        """A user who was removed meanwhile does not return."""
        self.during_prompt("user remove bob")
        self.assertIn("there is no user", self.call("user set bob --password", status=1))
        self.call("user show bob", status=1)

    def test_added_user(self):
        """``user add`` fails, and changes nothing, if that user was added during its prompt."""
        (added,) = self.documents("user show bob")
        self.call("user remove bob")
        self.during_prompt("user add bob --no-password --role admin")
        self.assertIn("the user 'bob' exists", self.call("user add bob --role app", status=1))
        self.assertEqual(self.documents("user show bob"), [added])

    def test_existing_user(self):
        """``user add`` asks for no password if the user exists already."""
        prompts = self.during_prompt("user list")
        self.assertIn("the user 'bob' exists", self.call("user add bob", status=1))
        self.assertEqual(prompts, [])

    def test_removed_right(self):
        """``role set`` does not bring back a right to the cluster that was removed after its read."""
        self.call("role set app --cluster admin")
        put, removals = user_commands._put, [{"cluster": []}]

        def put_after_removal(calls, kind, name, fields, replaces):
            if removals:
                self.nodes[0].control("PUT", "/v1/auth/roles/app", removals.pop())
            put(calls, kind, name, fields, replaces=replaces)

        self.patch(user_commands, "_put", put_after_removal)
        (role,) = self.documents("role set app --grant read:a/")
        self.assertEqual(role["cluster"], [])
        self.assertEqual([grant["prefix"] for grant in role["grants"]], ["a/"])

    def test_endless_conflicts(self):
        """The command fails after its time limit if each attempt meets another change."""
        put, (node,) = user_commands._put, self.nodes

        def put_after_other_change(calls, kind, name, fields, replaces):
            roles = node.control("GET", "/v1/auth/users/bob").json["roles"]
            node.control("PUT", "/v1/auth/users/bob", {"roles": [] if roles else ["admin"]})
            put(calls, kind, name, fields, replaces=replaces)

        self.patch(user_commands, "_put", put_after_other_change)
        self.assertIn("kept changing the user 'bob'", self.call("user set bob --add-role app --timeout 3", status=1))
        self.assertNotIn("app", self.documents("user show bob")[0]["roles"])

    def test_other_conflict(self):
        """A conflict that no repeat can end is reported as it is."""
        self.assertIn("there is no role typo", self.call("user set bob --add-role typo", status=1))


class ReleaseTests(MixedClusterTestCase, CommandTestCase):
    timeout = 300

    def grant_through_each(self, nodes):
        """With each leader, add a grant through each node."""
        self.variables = as_administrator(nodes[0])
        self.call(f"role add app -a {nodes[-1].url}")
        for leader in nodes:
            self.make_leader(leader)
            for node in nodes:
                self.call(f"role set app --grant read:{leader.name}/{node.name} -a {node.url}")
        self.assertEqual(len(self.documents("role show app")[0]["grants"]), len(nodes) ** 2)
        self.assert_same_state(nodes)

    def test_beside_release(self):
        """A change works through a node of the release, and through this one whichever leads."""
        _, new = nodes = self.make_mixed_cluster(size=2, **STEADY)
        self.grant_through_each(nodes)
        self.restart_with(new, self.release)
        self.assert_same_state(nodes)
