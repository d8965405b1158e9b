"""A cluster's folder in git: which copy may change a setting or a secret, and what git holds."""

import json
import os
import shutil
import subprocess
import time

from raftkv.cli import deploy_command
from tests import marks
from tests.functional.manual_commands import blocks
from tests.functional.processes import RAFTKV
from tests.support.released.programs import WITH_SECRETS_IN_JOBS, released_program
from tests.unit.cli.fake_machines import FakeSsh
from tests.unit.cli.team_folders import KEYS, SETTINGS, TeamTestCase

TIER = marks.long
NEWER = "would undo settings that may be newer"
NEVER_HAD = "the folder has never had the content of"


class SettingsTests(TeamTestCase):
    """Jobs without secrets."""

    def test_change_and_revert(self) -> None:
        """Both need only ``settings.yaml``. The job from between them cannot be repeated afterwards."""
        self.change(maxLeases=600)
        self.assertIn("limits.maxLeases (500 -> 600)", self.job())
        self.assertIn("No machine needs a change", self.deploy())
        self.assertEqual(self.git("status", "--porcelain", "raftkv-cluster"), "")
        between = self.copy()
        self.git("revert", "HEAD")
        self.job()
        self.assert_installed(maxLeases=500)
        self.use(between)
        self.assert_no_change(f"{NEWER}: limits.maxLeases: 500 # the folder has 600")

    def test_old_copy_with_a_new_edit(self) -> None:
        """It must pull first, although its edit is the newest."""
        colleague = self.clone()
        self.use(self.operator)
        self.change(maxLeases=600)
        self.job()
        self.use(colleague)
        self.change(maxWatchers=700)
        self.assert_no_change(f"{NEWER}: limits.maxLeases: 600 # the folder has 500 Pull them")
        self.git("pull", "--rebase")
        self.deploy()
        self.assert_installed(maxLeases=600, maxWatchers=700)

    def test_deployed_branches(self) -> None:
        """The job waits for a deployed branch, and accepts its merge, squash or rebase with a change that it lacked."""
        for value, way in enumerate((("merge", "branch"), ("merge", "--squash", "branch"), ("rebase", "branch")), 600):
            self.git("branch", "--force", "branch")
            self.change(maxWatchers=value)
            self.git("switch", "branch")
            self.change(maxLeases=value)
            self.deploy()
            self.git("switch", "main")
            self.job(refusal=f"limits.maxLeases: {value} # the folder has")
            self.git(*way)
            self.git("commit", "--allow-empty", "--message=change")
            self.job()
            self.assert_installed(maxLeases=value, maxWatchers=value)

    def test_discarded_branch(self) -> None:
        """A merge that keeps the value of the main branch shows that it has had the deployed one."""
        self.git("switch", "--create", "branch")
        self.change(maxLeases=600)
        self.deploy()
        self.git("switch", "main")
        self.git("merge", "--strategy=ours", "branch")
        self.job()
        self.assert_installed(maxLeases=500)

    def test_merge_of_an_old_branch(self) -> None:
        """Its old value of another setting does not undo a revert that is not pushed yet."""
        self.git("branch", "old")
        self.change(maxLeases=600)
        self.job()
        self.clone()
        self.edit(maxLeases=500)
        self.deploy()
        self.use(self.operator)
        self.git("switch", "old")
        self.change(maxWatchers=700)
        self.git("switch", "main")
        self.git("merge", "old")
        self.job(refusal="limits.maxLeases: 500 # the folder has 600")

    def test_late_merge(self) -> None:
        """A commit counts from its merge, so a trial that has ended in between does not outdate it."""
        self.git("switch", "--create", "branch")
        self.change(maxLeases=600)
        self.git("switch", "main")
        for value in (700, 500):
            self.edit(maxLeases=value)
            self.deploy()
        self.git("merge", "--no-ff", "branch")
        self.job()
        self.assert_installed(maxLeases=600)

    def test_waiting_jobs(self) -> None:
        """A runner that keeps its folder does not outdate the commits whose jobs come after it."""
        runner = self.clone()
        self.use(self.operator)
        for value in (600, 700, 800):
            self.change(maxLeases=value)
        self.use(runner)
        self.git("fetch")
        for revision in ("origin/main~2", "origin/main~"):
            self.git("checkout", revision)
            self.deploy()
        self.job()
        self.assert_installed(maxLeases=800)

    def test_without_history(self) -> None:
        """A clone of depth 1 changes no setting, nor does one without git, unless it adopts the machines."""
        self.assertIn("No machine needs a change", self.job("--depth=1"))
        self.change(maxLeases=600)
        self.assertRegex(self.job("--depth=1", refusal=NEWER), "fetch-depth: 0.*--adopt")
        self.clone()
        self.search_path = ""
        self.raftkv("init")
        self.assert_no_change("(git: No such file or directory)")
        self.deploy("--adopt")
        self.assert_installed(maxLeases=600)
        self.assertEqual(self.git("status", "--porcelain"), "")

    def test_copies_without_git(self) -> None:
        """``local.json`` alone allows a change and its revert, and stops the copy from between them."""
        self.search_path = ""
        self.edit(maxLeases=600)
        self.deploy()
        between = self.copy()
        self.edit(maxLeases=500)
        self.deploy()
        self.use(between)
        self.assert_no_change(NEWER)

    def test_own_value(self) -> None:
        """The copy that has deployed a value can replace it, also if git has lost its commit."""
        self.edit(maxLeases=600)
        self.raftkv("init")
        self.commit()
        self.deploy()
        self.git("reset", "--hard", "HEAD~")
        self.deploy()
        self.assert_installed(maxLeases=500)

    def test_invalid_commit(self) -> None:
        """It is skipped, and the values before it still count."""
        for text in (b"a: b: c", b"limits.maxLeases: many", b"\xff"):
            (self.folder / "settings.yaml").write_bytes(text)
            self.commit()
        self.set_settings(SETTINGS)
        self.change(maxLeases=600)
        self.job()
        self.assert_installed(maxLeases=600)

    def test_commit_from_the_future(self) -> None:
        """Its time does not outdate the next commit."""
        self.now += 100_000
        self.change(maxLeases=600)
        self.now -= 100_000
        self.job()
        self.change(maxLeases=700)
        self.job()
        self.assert_installed(maxLeases=700)

    def test_copy_with_a_fast_clock(self) -> None:
        """Its edit does not outdate the next commit of a colleague."""
        colleague = self.clone()
        self.use(self.operator)
        self.now = int(time.time()) + 100_000
        self.edit(maxLeases=600)
        self.deploy()
        self.commit()
        self.now = int(time.time())
        self.use(colleague)
        self.git("pull")
        self.change(maxLeases=700)
        self.deploy()
        self.assert_installed(maxLeases=700)

    def test_linked_settings(self) -> None:
        """If ``settings.yaml`` is a link, the history of its target counts."""
        self.git("mv", "raftkv-cluster/settings.yaml", "shared.yaml")
        (self.folder / "settings.yaml").symlink_to("../shared.yaml")
        self.commit()
        for value in (600, 700):
            self.edit(maxLeases=value)
            self.git("commit", "--all", "--message=change")
            self.job()
        self.assert_installed(maxLeases=700)

    def test_commits_of_one_second(self) -> None:
        """Equal times pass."""
        for value in (600, 700):
            self.now = 1_700_001_000
            self.change(maxLeases=value)
            self.job()
        self.assert_installed(maxLeases=700)

    def test_failed_run(self) -> None:
        """A change that was undone leaves no time, which would refuse other copies."""
        self.change(maxLeases=600)
        waiting = self.copy()
        self.change(maxLeases=700)
        self.a.refused = "700"
        self.assertIn("The change is undone", self.deploy(status=1))
        self.use(waiting)
        self.deploy()
        self.assert_installed(maxLeases=600)

    def test_killed_run(self) -> None:
        """Another job completes it, and the machine then has the time of its change."""
        self.change(maxLeases=600)
        self.job()
        between = self.copy()
        self.change(maxLeases=500)
        call = self.a.call
        patch = self.patch(self.a, "call", lambda *given: 1 / 0 if "/v1/reload" in given else call(*given))
        self.assertRaises(ZeroDivisionError, self.deploy)
        patch.restore()
        self.assertIn("a change that is not complete", self.job())
        self.use(between)
        self.assert_no_change(NEWER)

    def test_damaged_local_file(self) -> None:
        """The error names the file and the remedy."""
        (self.folder / "local.json").write_text("[")
        self.assert_refused("local.json is damaged; delete it")


class SecretTests(TeamTestCase):
    """The key file, the accounts, and the keys of the certificates."""

    def turn_encryption_on(self) -> None:
        self.use(self.operator)
        self.raftkv("keys", "use", "k1", KEYS)
        self.deploy()
        self.commit()
        self.assertNotIn("none", self.installed_keys().split())

    def test_job_with_packed_secrets(self) -> None:
        """Outdated ones do not turn encryption off, also with the CA's key. Current ones work."""
        pack = "find . -name tls.key -o -name raftkv.keys -o -name accounts.yaml | tar -czf ../secrets.tar.gz -T -"

        def unpack_in_a_clone() -> None:
            self.clone()
            subprocess.run(["tar", "-xzf", self.operator / "secrets.tar.gz"], cwd=self.folder, check=True)

        subprocess.run(pack, shell=True, cwd=self.folder, check=True)
        self.turn_encryption_on()
        unpack_in_a_clone()
        self.assert_no_change("raftkv.keys is outdated")
        shutil.copy(self.operator / "raftkv-cluster/ca.key", self.folder)
        self.assert_no_change("raftkv.keys is outdated")
        self.assert_no_change(NEVER_HAD, "--adopt")
        self.use(self.operator)
        subprocess.run(pack, shell=True, cwd=self.folder, check=True)
        self.change(maxLeases=600)
        unpack_in_a_clone()
        self.deploy()
        self.assert_installed(maxLeases=600)
        self.assertEqual(self.git("status", "--porcelain"), "")

    def test_colleague_who_has_only_pulled(self) -> None:
        """Both commands refuse the old file, also after a run without it. With the current one, an edit works."""
        colleague = self.clone(secrets=True)
        self.deploy()
        self.turn_encryption_on()
        self.use(colleague)
        self.git("pull")
        self.assert_refused("raftkv.keys is outdated")
        aside = (colleague / KEYS).rename(colleague / "aside")
        self.deploy()
        aside.rename(colleague / KEYS)
        self.assert_no_change("raftkv.keys is outdated")
        shutil.copy(self.operator / KEYS, self.folder)
        self.raftkv("init")
        self.raftkv("keys", "use", "none", KEYS)
        self.deploy()
        self.assertIn("none", self.installed_keys().split())

    def test_outdated_accounts(self) -> None:
        """They are refused like the keys. If they are deleted, a host's outdated copy does not take their place."""
        colleague = self.clone(secrets=True)
        self.raftkv("init")
        self.use(self.operator)
        with (self.folder / "accounts.yaml").open("a") as file:
            file.write("  reports: {roles: [app]}\n")
        self.deploy()
        self.commit()
        self.use(colleague)
        self.git("pull")
        self.assert_no_change("accounts.yaml is outdated")
        (self.folder / "accounts.yaml").unlink()
        self.assertIn("No machine needs a change", self.deploy())

    def test_deleted_key_file(self) -> None:
        """It returns from the folder of a host, which may have the operator's last copy."""
        keys = (self.home / KEYS).read_text()
        (self.home / KEYS).unlink()
        self.assertIn("No machine needs a change", self.deploy())
        self.assertEqual((self.home / KEYS).read_text(), keys)

    def test_lost_record(self) -> None:
        """If the copy that has changed a secret is lost before its commit, a clone adopts the machines' file."""
        self.raftkv("keys", "use", "k1", KEYS)
        self.deploy()
        self.clone()
        self.assert_no_change("newer copy of the folder")
        (self.home / KEYS).write_text(keys := self.installed_keys())
        self.deploy("--adopt")
        self.assertEqual(self.installed_keys(), keys)
        self.assertIn("No machine needs a change", self.deploy())

    def test_no_secret_reaches_the_job(self) -> None:
        """Neither an answer of a machine nor a file of the clone has one."""
        answers, request = [], FakeSsh.request
        self.patch(FakeSsh, "request", lambda *given: answers.append(request(*given)) or answers[-1])
        self.change(maxLeases=600)
        self.clone()
        self.deploy()
        seen = json.dumps(answers).encode() + b"".join(self.files().values())
        for secret in (self.installed_keys().split()[-1].encode(), b"PRIVATE KEY", b"roles: [admin]"):
            self.assertNotIn(secret, seen)

    def test_secret_that_is_not_deployed(self) -> None:
        """A job cannot install it, and names the copy that can."""
        self.raftkv("keys", "use", "k1", KEYS)
        self.raftkv("init")
        self.change(maxLeases=600)
        self.assertIn("the one that has created or changed them", self.job(refusal="this run needs raftkv.keys"))

    def test_machine_without_a_secret(self) -> None:
        """A job changes nothing if a machine lacks one too. It builds no bundle for a new machine."""
        self.change(maxLeases=600)
        self.a.path("/etc/raftkv/tls/tls.key").unlink()
        self.job(refusal="a: this run needs tls.key, which")
        self.new_machine("a")
        self.job(refusal="a: this run needs tls.key, accounts.yaml, raftkv.keys")
        self.assertEqual(len(self.built), 1)

    def test_new_cluster(self) -> None:
        """A restore and a new cluster need all secrets."""
        self.patch(deploy_command, "verified_facts", lambda *_: self.fail("the backup is read without its key"))
        self.clone()
        for option in ("--restore=raftkv-cluster/ca.crt", "--new-cluster"):
            self.assert_no_change("this run needs tls.key, accounts.yaml, raftkv.keys", option, "--yes")

    def test_renewed_certificate(self) -> None:
        """A job installs it once the record has it. The copy from before is stale then."""
        before = self.copy()
        self.raftkv("certs", "renew", "--days=366")
        self.commit()
        self.job(refusal="run 'raftkv init' in a copy that you keep")
        self.raftkv("init")
        self.commit()
        self.assertIn("reload: tls.crt", self.job())
        self.assertEqual(self.a.path("/etc/raftkv/tls/tls.crt").read_bytes(), self.files()["a/tls.crt"])
        self.use(before)
        self.assert_no_change("newer copy of the folder")

    def test_certificate_with_a_new_key(self) -> None:
        """A job does not install it beside the machine's old key."""
        (self.folder / "a/tls.crt").unlink()
        self.raftkv("init")
        self.commit()
        self.job(refusal="this run needs tls.key, which")

    def test_own_http_certificate(self) -> None:
        """A job cannot install its key, and does not remove it."""
        for suffix in ("crt", "key"):
            shutil.copy(self.folder / f"a/tls.{suffix}", self.folder / f"a/http.{suffix}")
        self.raftkv("init")
        self.commit()
        self.job(refusal="this run needs http.key, which")
        self.deploy()
        self.change(maxLeases=600)
        self.job()
        self.assertEqual(self.a.path("/etc/raftkv/tls/http.key").read_bytes(), self.files()["a/http.key"])

    def test_outdated_http_key(self) -> None:
        """A colleague who has pulled another certificate does not install the old key beside it."""
        for name in ("a/tls", "users/admin"):
            colleague = self.clone(secrets=True)
            self.use(self.operator)
            for suffix in ("crt", "key"):
                shutil.copy(self.folder / f"{name}.{suffix}", self.folder / f"a/http.{suffix}")
            self.deploy()
            self.commit()
        self.use(colleague)
        self.git("pull")
        self.assert_no_change("http.key: expected the key of http.crt")

    def test_other_program(self) -> None:
        """A job cannot take it back before its commit, and keeps it afterwards."""
        self.deploy(self.wheel("2"))
        self.job(refusal="newer copy of the folder")
        self.commit()
        self.assertIn("No machine needs a change", self.job())


class TrackedFilesTests(TeamTestCase):
    """What git holds."""

    def test_files(self) -> None:
        """Of a host's folder it has only the certificate, and it has no secret and no bundle."""
        (self.home / ".gitignore").write_text("wheels/\n*.whl\n")
        (self.folder / "app.token").write_text("secret")
        self.raftkv("certs", "user", "ca")
        self.git("rm", "-r", "--cached", "raftkv-cluster")
        self.git("add", "raftkv-cluster")
        *names, wheel = self.git("-C", self.folder, "ls-files").split()
        self.assertEndsWith(wheel, ".whl")
        self.assertEqual(
            " ".join(names),
            ".gitignore a/tls.crt alerts.yml ca.crt cluster.json issued.pem prometheus.yml settings.yaml "
            "users/admin.crt users/ca.crt users/prometheus.crt",
        )

    def test_job_of_the_manual(self) -> None:
        """Its commands install a setting."""
        self.change(maxLeases=600)
        self.clone()
        workflow, *_ = blocks("deployment.md", "The folder in git and CI", "yaml")
        self.assertIn("fetch-depth: 0", workflow)
        self.deploy(*workflow.partition("run: raftkv deploy")[2].split())
        self.assert_installed(maxLeases=600)

    def test_other_line_ends(self) -> None:
        """A clone that git has given other line ends has the same edition."""
        self.clone("--config=core.autocrlf=true")
        self.raftkv("init")
        self.assertEqual(self.git("diff"), "")

    def test_untracking(self) -> None:
        """No run changes the index. The printed command untracks the generated files, but no secret and no own file."""
        tracked = self.git("ls-files").splitlines()
        (self.folder / "a/notes").touch()
        self.git("add", "--force", "raftkv-cluster/a")
        index = (self.home / ".git/index").read_bytes()
        self.assertIn("git tracks generated files", self.deploy())
        command = self.raftkv("init").stderr.splitlines()[-1]
        self.assertEqual((self.home / ".git/index").read_bytes(), index)
        subprocess.run(command, shell=True, cwd=self.home, check=True)
        kept = {name.removeprefix("raftkv-cluster/a/") for name in self.git("ls-files").splitlines()}.difference(
            tracked
        )
        self.assertEqual(kept, {"tls.crt", "tls.key", "raftkv.keys", "accounts.yaml", "notes"})
        self.assertEqual(self.raftkv("init").stderr, "")

    def test_generated_name_in_another_folder(self) -> None:
        """A file outside the folders of the hosts is the user's own."""
        (self.folder / "scripts").mkdir()
        (self.folder / "scripts/install.sh").touch()
        self.git("add", "--force", "raftkv-cluster/scripts")
        self.assertEqual(self.raftkv("init").stderr, "")

    def test_tracked_local_file(self) -> None:
        """A colleague who pulls it still cannot install an outdated secret. The printed command untracks it."""
        colleague = self.clone(secrets=True)
        self.use(self.operator)
        self.raftkv("keys", "use", "k1", KEYS)
        self.deploy()
        self.git("add", "--force", "raftkv-cluster/local.json")
        self.commit()
        self.assertEndsWith(self.raftkv("init").stderr, "--cached -- local.json\n")
        self.use(colleague)
        self.git("pull")
        self.assert_no_change("raftkv.keys is outdated")


class ReleasedFolderTests(TeamTestCase):
    """A folder that 0.13.0 has written, and a machine with its edition."""

    def setUp(self) -> None:
        super().setUp()
        record = json.loads(self.files()["cluster.json"])
        del record["format"], record["secrets"]
        (self.folder / "cluster.json").write_text(json.dumps(record))
        for name in ("local.json", ".gitignore"):
            (self.folder / name).unlink()
        self.old_init().check_returncode()
        self.commit()
        path = self.a.path("/etc/raftkv/installed.json")
        edition = json.loads(self.files()["cluster.json"])["editions"][-1]
        path.write_text(json.dumps(json.loads(path.read_text()) | {"edition": edition}))

    def old_init(self) -> subprocess.CompletedProcess:
        variables = {**os.environ, "PYTHONPATH": released_program(WITH_SECRETS_IN_JOBS, paths=())}
        return subprocess.run([*RAFTKV, "init"], cwd=self.home, env=variables, capture_output=True, text=True)

    def test_move(self) -> None:
        """Jobs work after the operator's commit, and the command of 0.13.0 then refuses the folder."""
        self.job(refusal="is from an earlier release")
        subprocess.run(self.raftkv("init").stderr.splitlines()[-1], shell=True, cwd=self.home, check=True)
        self.change(maxLeases=600)
        self.assertEqual(self.git("ls-files", "raftkv-cluster/a"), "raftkv-cluster/a/tls.crt\n")
        self.job()
        self.assert_installed(maxLeases=600)
        self.assertIn("cluster.json: expected JSON", self.old_init().stderr)

    def test_move_without_git(self) -> None:
        """One run installs a setting that was edited before it, also if the generated files have that already."""
        self.search_path = ""
        self.edit(maxLeases=600)
        other = self.copy()
        self.old_init().check_returncode()
        self.assertIn("a: reload: limits.maxLeases (500 -> 600)", self.plan())
        self.use(other)
        self.raftkv("init")
        self.deploy()
        self.assert_installed(maxLeases=600)

    def test_other_secrets(self) -> None:
        """A key file that differs from the machine's is refused, also after ``init``, until the folder has had that."""
        self.raftkv("keys", "use", "k1", KEYS)
        self.assert_no_change(NEVER_HAD)
        self.raftkv("init")
        self.assert_no_change(NEVER_HAD)
        (self.home / KEYS).write_text(self.installed_keys())
        self.raftkv("init")
        self.raftkv("keys", "use", "k1", KEYS)
        self.deploy()
        self.assertNotIn("none", self.installed_keys().split())

    def test_edited_accounts(self) -> None:
        """``deploy`` refuses them at the first run. ``init`` accepts them in the copy that has had the old ones."""
        with (self.folder / "accounts.yaml").open("a") as file:
            file.write("  reports: {roles: [app]}\n")
        self.assert_no_change(NEVER_HAD)
        self.raftkv("init")
        self.assertIn("copy accounts.yaml", self.deploy())
