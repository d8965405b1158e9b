"""Violations of what a watch promises."""

from tests.tools.mutants.mutant import Edit, Mutant

NODE = "raftkv/server/node.py"
CATCHUP = "raftkv/server/watching/event_delivery.py"
EVENTSTREAM = "raftkv/web/event_stream.py"
FRESH = "raftkv/server/watching/event_delivery.py"
HISTORY = "raftkv/kvstore/history.py"
HUB = "raftkv/server/watching/watch_hub.py"
INDEX = "raftkv/server/watching/watch_index.py"
POLLING = "raftkv/web/long_poll.py"
REPLICA = "raftkv/server/replica.py"
STREAMING = "raftkv/web/http/response_body.py"
WATCH = "raftkv/server/watching/watch.py"
WEB = "raftkv/web/watch_routes.py"

HUB_TESTS = ("tests.unit.server.watching.test_watch_hub", "tests.unit.server.watching.test_model")
WEB_TESTS = ("tests.unit.web.test_watch_routes",)
STREAM_TESTS = ("tests.unit.web.test_response_body",)

MUTANTS = (
    Mutant(
        name="watch-begins-in-the-past",
        rule="A watch without a start revision begins after a linearizable read.",
        reference="B54",
        edits=(
            Edit(
                HUB,
                "            self._barrier(partial(self._may_begin, watch))\n",
                "            self._may_begin(watch, None)\n",
            ),
        ),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-of-another-history",
        rule="A watch that resumes after the latest revision has followed another history, and gets an error.",
        reference="B61",
        edits=(Edit(HUB, "        elif first > revision + 1:\n", "        elif False:\n"),),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-from-the-future-gets-past-events",
        rule="A watch from a future revision gets no earlier events.",
        reference="B58",
        edits=(Edit(HUB, "        if revision > self._revision + 1:\n", "        if False:\n"),),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-skips-what-was-compacted",
        rule="Events that were compacted before they were sent are reported, never skipped.",
        reference="B57",
        edits=(
            Edit(
                CATCHUP,
                "                self._host.compacted(watch, compact_revision)\n",
                "                watch.move_to(compact_revision)\n",
            ),
        ),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-from-the-compact-revision-refused",
        rule="A watch can begin at the compact revision.",
        reference="B57",
        edits=(
            Edit(
                HUB,
                "        if first < self._store().compact_revision:\n",
                "        if first <= self._store().compact_revision:\n",
            ),
        ),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-progress-ahead-of-events",
        rule="Progress is never ahead of the events that were sent.",
        reference="B53",
        edits=(
            Edit(
                HUB,
                "            return pending.revision - 1 if pending else max(self._revision, watch.revision - 1)\n",
                "            return max(self._revision, watch.revision - 1)\n",
            ),
        ),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-progress-ahead-of-the-past",
        rule="The progress of a watch that catches up is not ahead of its events.",
        reference="B53",
        edits=(
            Edit(
                CATCHUP,
                "            return max(pending[0].revision, watch.revision) - 1\n",
                "            return max(self._revision, watch.revision) - 1\n",
            ),
        ),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-progress-inside-a-revision",
        rule="The events of a revision come together, without progress in between.",
        reference="B60",
        edits=(
            Edit(HUB, "        if watch.sub_revision:\n            return", "        if False:\n            return"),
        ),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-event-sent-twice",
        rule="Events are not sent again when other watches catch up.",
        reference="B55",
        edits=(
            Edit(
                CATCHUP,
                "if watch.revision < revision or (watch.revision == revision and watch.sub_revision <= sub_revision):",
                "if True:",
            ),
        ),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-of-a-slow-reader-loses-events",
        rule="A slow reader gets all events that it has missed.",
        reference="B56",
        edits=(
            Edit(
                WATCH,
                "            self.move_to(last.revision + 1)\n",
                "            self.move_to(last.revision + 2)\n",
            ),
        ),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-part-marked-as-complete",
        rule="A part of a revision is not marked as complete.",
        reference="B60",
        edits=(
            Edit(
                CATCHUP, "            is_whole = part[-1].revision < self._revision\n", "            is_whole = True\n"
            ),
        ),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-forgets-what-waits",
        rule="Pending events are not lost when a watch has to continue from the history.",
        reference="B56",
        edits=(
            Edit(
                HUB,
                "watch.move_to(pending.revision if pending else self._revision + 1 if revision is None else revision)",
                "watch.move_to(self._revision + 1 if revision is None else revision)",
            ),
        ),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-misses-a-snapshot",
        rule="Events that arrive with a snapshot are sent from its history.",
        reference="B61",
        edits=(Edit(NODE, "    state_machine.on_restored(watches.restored)\n", ""),),
        hints=("tests.unit.server.test_watches",),
    ),
    Mutant(
        name="watch-of-a-wrong-state",
        rule="A node that knows its state to be wrong sends no events.",
        reference="our design",
        edits=(Edit(REPLICA, "        self._parts.watches.interrupt(reason)\n", ""),),
        hints=("tests.unit.server.test_watches",),
    ),
    Mutant(
        name="watch-never-cut-off",
        rule="A reader with a full buffer is disconnected after a while.",
        reference="our design",
        edits=(
            Edit(
                HUB,
                "if watch.state is State.FULL and now >=",
                "if False and now >=",
            ),
        ),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-cut-off-ahead-of-events",
        rule="A reader that is disconnected gets the revision of its last complete event.",
        reference="B56",
        edits=(
            Edit(
                HUB,
                "self._end(watch, Overflow(self.sent_revision(watch)))",
                "self._end(watch, Overflow(self._revision))",
            ),
        ),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-waits-for-those-far-behind",
        rule="A watch that is nearly up to date does not wait for one that begins a long way back.",
        reference="our design",
        edits=(
            Edit(
                HUB,
                "            queue = self._near if self._revision - revision < NEAR_REVISIONS else self._far\n",
                "            queue = self._far\n",
            ),
        ),
        hints=HUB_TESTS,
        survives_because="A watch that is up to date is told without a pass, and one that is not waits for one other "
        "pass at the most: nobody is promised when it is told.",
    ),
    Mutant(
        name="watch-waits-for-another-namespace",
        rule="The passes of namespaces take turns.",
        reference="our design",
        edits=(Edit(CATCHUP, "self._by_namespace.move_to_end(namespace)", "pass"),),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="pass-skips-keys-of-a-later-watch",
        rule="A pass skips only revisions that concern none of its watches.",
        reference="our design",
        edits=(Edit(CATCHUP, "(min(start, span.start), end and span.end and max(end, span.end))", "(start, end)"),),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-of-deletes-gets-puts",
        rule="A watch gets only the requested kinds of events.",
        reference="our design",
        edits=(
            Edit(
                INDEX,
                "            found = [group for group in groups.values() if group.span.kinds & kind]\n",
                "            found = [*groups.values()]\n",
            ),
        ),
        hints=("tests.unit.server.watching.test_watch_index", *HUB_TESTS),
    ),
    Mutant(
        name="watch-previous-value-forgotten",
        rule="An event includes the previous value of the key.",
        reference="our design",
        edits=(
            Edit(
                HISTORY,
                "Change(key, new, old if type(old) is tuple and old[2] else None) for key",
                "Change(key, new, None) for key",
            ),
        ),
        hints=("tests.unit.kvstore.test_history", *HUB_TESTS),
    ),
    Mutant(
        name="watch-turn-without-end",
        rule="The number of events per reactor turn is limited, however many watches there are.",
        reference="our design",
        edits=(
            Edit(
                FRESH,
                "        for watch in [*islice(self._events, TURN_CALLS)]:\n",
                "        for watch in [*self._events]:\n",
            ),
        ),
        hints=HUB_TESTS,
    ),
    Mutant(
        name="watch-every-event-has-an-id",
        rule="Only the last event of a revision has its id, so that an interrupted stream resumes with all of them.",
        reference="B60",
        edits=(
            Edit(
                EVENTSTREAM,
                "with_previous=with_previous, is_last=False) for event in events[:-1]]",
                "with_previous=with_previous, is_last=True) for event in events[:-1]]",
            ),
        ),
        hints=WEB_TESTS,
    ),
    Mutant(
        name="watch-resumes-at-its-last-event",
        rule="A stream resumes after the last id.",
        reference="B55",
        edits=(Edit(WEB, "highest=LARGEST_INTEGER - 1) + 1\n", "highest=LARGEST_INTEGER - 1) or 1\n"),),
        hints=WEB_TESTS,
    ),
    Mutant(
        name="watch-fills-the-memory",
        rule="The buffer of a reader that does not read is limited.",
        reference="our design",
        edits=(Edit(EVENTSTREAM, "        return body.is_writable\n", "        return True\n"),),
        hints=WEB_TESTS,
    ),
    Mutant(
        name="watch-remains-after-a-disconnect",
        rule="A watch ends when its client disconnects.",
        reference="B66",
        edits=(
            Edit(
                EVENTSTREAM,
                "        self._body = None\n        if self.watch is not None:\n            self.watch.cancel()\n",
                "        self._body = None\n",
            ),
        ),
        hints=WEB_TESTS,
    ),
    Mutant(
        name="poll-answers-a-part",
        rule="The events of a revision are never divided between two polls.",
        reference="B60",
        edits=(
            Edit(
                POLLING,
                "        if is_whole and self._size_bytes >= ENOUGH_BYTES:\n",
                "        if self._size_bytes >= ENOUGH_BYTES:\n",
            ),
        ),
        hints=WEB_TESTS,
    ),
    Mutant(
        name="part-of-an-answer-looks-whole",
        rule="An interrupted response never looks complete.",
        reference="our design",
        edits=(Edit(STREAMING, "        self._transport.break_off()\n", "        self._transport.body_finished()\n"),),
        hints=STREAM_TESTS,
    ),
    Mutant(
        name="streams-hold-up-the-stop",
        rule="A stopping server ends its streams.",
        reference="our design",
        edits=(Edit("raftkv/web/http/http_server.py", "        self.api.open_bodies.stop()\n", ""),),
        hints=STREAM_TESTS,
    ),
    Mutant(
        name="progress-before-the-start",
        rule="A progress request gets no response while a watch of its stream begins after the node's revision.",
        reference="etcd's API guarantees",
        edits=(
            Edit(
                "raftkv/etcd/watch_service.py",
                "(revision := sent.pop()) <= self.stream.call.store.revision():",
                "(revision := min(sent.pop(), self.stream.call.store.revision())):",
            ),
        ),
        hints=("tests.unit.etcd.test_watch_progress",),
    ),
)
