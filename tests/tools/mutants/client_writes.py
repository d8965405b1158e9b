"""Violations of the rules for the writes of the Python clients: conditions, fences, updates and registered keys."""

from tests.tools.mutants.mutant import Edit, Mutant

FENCING = "raftkv/client/fences/fencing.py"
KEY_CALLS = "raftkv/client/api/key_calls.py"
LEASE_PROGRAM = "raftkv/client/recipes/lease_program.py"
PERIODIC_PROGRAM = "raftkv/client/recipes/periodic_program.py"


def _mutant(name: str, rule: str, edit: Edit, test: str) -> Mutant:
    return Mutant(name=name, rule=rule, reference="our design", edits=(edit,), hints=(f"tests.unit.client.{test}",))


MUTANTS = (
    _mutant(
        "failed-transaction-is-true",
        "A result that says no is false.",
        Edit("raftkv/client/model.py", "return self.succeeded", "return True"),
        "test_truth",
    ),
    _mutant(
        "block-without-fence",
        "A write in a block sends its lock.",
        Edit(FENCING, "    return fence\n", "    return None\n"),
        "test_fencing",
    ),
    _mutant(
        "outer-loss-ignored",
        "A write fails if a lock around the innermost one is lost.",
        Edit(FENCING, "is_sent=each is sent", "is_sent=True"),
        "test_fencing",
    ),
    _mutant(
        "semaphore-hides-lock",
        "A semaphore is sent only if there is no lock.",
        Edit(FENCING, " if not each.is_shared]", "]"),
        "test_fencing",
    ),
    _mutant(
        "job-tasks-unfenced",
        "The tasks of a job cannot write after its end.",
        Edit(FENCING, "was_held and not self._is_job", "was_held"),
        "test_fencing",
    ),
    _mutant(
        "overdue-release-unfences",
        "A task stays fenced during the release of an overdue lock.",
        Edit(FENCING, "was_held=not is_in_doubt", "was_held=True"),
        "test_fencing",
    ),
    _mutant(
        "timers-inherit-fence",
        "The reactor for asyncio gives a job's fence to no other timer.",
        Edit("raftkv/client/deferred/runtime.py", "keep_scopes_from(reactor)", "pass"),
        "test_fencing",
    ),
    _mutant(
        "lead-unfences-unconfirmed",
        "The fence of lead ends only with a confirmed resignation.",
        Edit(
            FENCING,
            "_State.ENDING:\n                self._state = _State.LOST",
            "_State.ENDING:\n                self.end()",
        ),
        "test_fencing",
    ),
    _mutant(
        "lead-unfences-after-loss",
        "The fence of lead stays if the resignation is refused.",
        Edit(FENCING, "if was_held and self._state", "if self._state"),
        "test_fencing",
    ),
    _mutant(
        "run-unfences",
        "The fence of run never ends.",
        Edit("raftkv/client/recipes/lead_program.py", "nullcontext() if self._persists else ", ""),
        "test_fencing",
    ),
    _mutant(
        "failed-run-unfences",
        "A periodic run that has raised keeps its fence.",
        Edit(PERIODIC_PROGRAM, "if error is None:  # otherwise", "if True:  # otherwise"),
        "test_fencing",
    ),
    _mutant(
        "refused-write-sent-again",
        "A refused write is sent again only if its fence has ended.",
        Edit("raftkv/client/sending/call_runner.py", "return bool(has)", "return bool(has) or scope.end() is None"),
        "test_fencing",
    ),
    _mutant(
        "child-inherits-fence",
        "The child of a fork inherits no fence.",
        Edit(FENCING, " and self._pid == os.getpid()", ""),
        "test_fencing",
    ),
    _mutant(
        "timers-inherit-fence-of-other-clients",
        "That reactor passes on the fence of no client.",
        Edit(FENCING, 'keep_scopes_from(sys.modules.get("twisted.internet.reactor"))', "pass"),
        "test_fencing",
    ),
    _mutant(
        "run-without-settings-counts",
        "A run that could not read its settings is repeated.",
        Edit(PERIODIC_PROGRAM, "if error is not None and unread:", "if False:"),
        "test_every",
    ),
    Mutant(
        name="missing-marker-unfences-anywhere",
        rule="A missing file ends a command's fence only in the folder that has had it.",
        reference="our design",
        edits=(Edit("raftkv/client/fences/lock_marker.py", "marker_text(self.token, path) != self.marker", "False"),),
        hints=("tests.unit.cli.test_marker_file",),
    ),
    Mutant(
        name="marker-of-lost-lock-is-cleaned",
        rule="The file of a command whose release was not confirmed is kept from the system's cleaner.",
        reference="our design",
        edits=(Edit("raftkv/cli/marker_file.py", "elif is_released:", "elif not has_succeeded:"),),
        hints=("tests.unit.cli.test_marker_file",),
    ),
    _mutant(
        "foreign-lock-from-environment",
        "RAFTKV_LOCK counts only for its own cluster and namespace.",
        Edit("raftkv/client/api/environment.py", "not _places(keywords).isdisjoint(places)", "True"),
        "test_environment",
    ),
    _mutant(
        "update-many-ignores-read-keys",
        "An update compares each key that it has read.",
        Edit(KEY_CALLS, "for key, old in read.items()]", "for key, old in read.items() if key in values]"),
        "test_update",
    ),
    _mutant(
        "update-many-drops-leases",
        "An update of several keys keeps their leases.",
        Edit(KEY_CALLS, "read[key].lease or None", "None"),
        "test_update",
    ),
    _mutant(
        "release-overtakes-writes",
        "A release waits for the pending writes that carry its token.",
        Edit("raftkv/client/sending/fenced_writes.py", "[*self._pending.get(fence, ())]", "[]"),
        "test_time",
    ),
    _mutant(
        "long-lock-misses-restore",
        "A long lock is renewed as often as a default one.",
        Edit(LEASE_PROGRAM, " if of_lock else granted.ttl", " if False else granted.ttl"),
        "test_time",
    ),
    _mutant(
        "set-detaches-registration",
        "A client's write of its registered key keeps the lease.",
        Edit(KEY_CALLS, "key in self._registered and lease is None", "False and lease is None"),
        "test_registered_keys",
    ),
    _mutant(
        "old-registration-overwrites",
        "A registration does not replace the value of a newer one.",
        Edit(LEASE_PROGRAM, "failure=[if_missing]", "failure=put"),
        "test_registered_keys",
    ),
    _mutant(
        "signal-exit-finishes-job",
        "A job that a signal handler has ended is repeated.",
        Edit("raftkv/client/recipes/periodic_program.py", " and not _is_exit_of_job(ending)", " and False"),
        "test_every",
    ),
    _mutant(
        "exit-beside-frame-ends-candidate",
        "A job's own exit ends only its run, whatever its variables hold.",
        Edit(PERIODIC_PROGRAM, "isinstance(first, int) and second is caller", "second is caller"),
        "test_every",
    ),
    _mutant(
        "signal-waits-for-call",
        "A signal that has not woken the main thread still ends its call.",
        Edit("raftkv/client/sync/waiting.py", "float | None = _SIGNAL_CHECK_SECONDS", "float | None = None"),
        "test_own_limits",
    ),
)
