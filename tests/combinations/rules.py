"""The rules that hold for every call, checked against the ledger when a case has ended."""

import math
import re
import sqlite3
from collections import Counter
from contextlib import closing
from itertools import pairwise

import cbor2

from .bells import PREFIX
from .caller_process import CALLERS
from .plans import TOKEN
from .state import store_of
from .work import SECRET

STATUS_OF = {"declared": "FAILED_PRECONDITION", "other": "INTERNAL", "exit": "INTERNAL", "nested": "NOT_FOUND"}
"""What a caller gets for each value of `Plan.raises`."""
LONGEST_WAIT = 600
"""The seconds after which a test has failed, so no call has waited longer for its handler."""


class Record:
    """What the ledger has about one call."""

    def __init__(self, scene, plan, number):
        self.plan, self.number = plan, number
        self.caller = scene.plans[plan]
        self.find = lambda event: scene.ledger.find(event, plan.group, call=number)
        self.starts = self.find("start")
        [self.answer] = self.find("answer")

    @property
    def knows_its_status(self):
        """Whether the answer is the node's. A caller that has ended its call cannot tell how the node counts it."""
        plan = self.plan
        return not (plan.interrupted_by or plan.breaks_requests or self.answer.status == "DEADLINE_EXCEEDED")


def values_arrive_as_they_were_handed_over(scene, call):
    plan, answer = call.plan, call.answer
    results, requests = plan.results(call.number), plan.requests(call.number)
    assert answer.results == results[: len(answer.results)], "wrong results"
    received = [entry.number for entry in call.find("request")]
    assert received == requests[: len(received)], "wrong requests"
    if answer.status == "FAILED_PRECONDITION":
        assert answer.field == plan.field(call.number), "a wrong field in the declared error"
    read = scene.ledger.find("read", plan.group)
    assert {entry.call for entry in read} <= set(plan.calls), "middleware has read wrong arguments"
    for side, name in (("client", plan.client_middleware), ("server", plan.server_middleware)):
        if name == "reads" and call.starts:
            assert any((each.side, each.call) == (side, call.number) for each in read), f"the {side} has read others"


def streams_end_only_if_their_sender_ends_them(scene, call):
    plan, answer = call.plan, call.answer
    for ended in call.find("requests_ended"):
        assert any(sent.at < ended.at for sent in call.find("sent_all")), "unfinished requests have ended normally"
        assert len(call.find("request")) == len(plan.requests(call.number)), "requests are missing"
    if answer.status == "OK" or call.find("results_ended"):
        assert answer.results == plan.results(call.number), "results are missing"
        assert None in [end.error for end in call.find("end")], "the call has succeeded, but not its handler"
    if answer.status == STATUS_OF.get(plan.raises) and plan.shape.streams_results:
        assert len(answer.results) == 1, "an error has overtaken the result before it"


def calls_run_at_most_once(scene, call):
    if call.plan.method == "probe":  # which is idempotent
        return
    assert len(call.starts) <= 1, "the call has run twice"
    assert not (call.answer.never_ran and call.starts), "the call has run despite never_ran"


def attempts_run_one_at_a_time(scene, call):
    for earlier, later in pairwise(call.starts):
        has_ended = any(earlier.at < end.at < later.at for end in call.find("end"))
        assert has_ended or earlier.pid in scene.stage.killed, "an attempt has begun beside another"


def context_is_the_same_everywhere(scene, call):
    plan = call.plan
    for start in call.starts:
        passed = {entry.side for entry in scene.ledger.find("middleware", plan.group) if entry.at < start.at}
        sides = {"client": plan.client_middleware, "server": plan.server_middleware}
        assert passed == {side for side, name in sides.items() if name != "none"}, "middleware was skipped"
        assert start.earlier_call is None, "the handler sees a context variable of another call"
        if start.is_batched:
            assert start.middleware is None, "a batch sees a context variable of one of its calls"
            continue
        assert start.middleware == (plan.group if "server" in passed else None), "a wrong variable of the middleware"
        assert start.metadata == str(plan.group), "wrong metadata"
        assert start.peer == call.caller, "a wrong peer"
        has_timeout = bool(plan.timeout or (scene.stage.setup.timeout and plan.method != "probe"))
        assert start.has_deadline == (has_timeout or CALLERS[scene.case.caller].is_http), "wrong deadline"


def a_handler_knows_the_time_that_is_left(scene, call):
    plan = call.plan
    own_limit = None if plan.method == "probe" else scene.stage.setup.timeout
    limit = min(plan.timeout or math.inf, own_limit or math.inf)
    for start in call.starts:
        if start.is_batched:
            continue
        assert (start.time_remaining is not None) == start.has_deadline, "the time remaining contradicts the deadline"
        if start.has_deadline:
            # The wire rounds up to milliseconds.
            assert 0 <= start.time_remaining <= limit + 0.01, "more time remains than the call was given"
        if limit < math.inf and not CALLERS[scene.case.caller].is_http:  # The gateway has a limit of its own.
            assert start.time_remaining > limit - LONGEST_WAIT, "too little time remains"


def a_token_follows_only_its_own_call(scene, call):
    follows = scene.stage.setup.propagates and not any(start.is_batched for start in call.starts)
    nested = [entry.metadata for entry in scene.ledger.find("nested", call.plan.group, call=call.number)]
    assert nested or call.plan.raises != "nested", "the nested call was not noted"
    for metadata in nested:
        assert metadata == ({TOKEN: call.plan.metadata[TOKEN]} if follows else {}), "wrong metadata in a nested call"


def errors_keep_their_cause_and_hide_their_traceback(scene, call):
    plan, answer, is_http = call.plan, call.answer, CALLERS[scene.case.caller].is_http
    may_see = scene.stage.setup.has_tracebacks and scene.wants_tracebacks[call.caller] and not is_http
    if not may_see:
        assert answer.traceback is None, "a traceback has reached a caller who may not see it"
        assert not re.search(f'{SECRET}|Traceback|File \\\\?"', answer.text), "the message has parts of a traceback"
    if plan.raises in ("other", "exit"):
        assert is_http or re.search("KeyError|SystemExit", answer.text), "the error does not name its cause"
        assert not may_see or SECRET in (answer.traceback or ""), "the traceback is missing"
        [call_id] = re.findall(r"\[call (\w+)\]", answer.text)
        records = scene.wait_for(
            "it is logged", lambda: [one for one in scene.ledger.find("log") if call_id in one.text]
        )
        assert SECRET in records[0].text, "the log lacks the cause"
    if plan.raises == "nested" and is_http:
        assert "there is no" not in answer.text, "the message of a nested call has reached an HTTP client"
    elif plan.raises == "nested":
        assert f"there is no {call.number}" in answer.text, "the error does not name its cause"
        assert answer.hops == [plan.full_name, "Inner.find"], "wrong hops"


RULES_FOR_EACH_CALL = [
    values_arrive_as_they_were_handed_over,
    streams_end_only_if_their_sender_ends_them,
    calls_run_at_most_once,
    attempts_run_one_at_a_time,
    context_is_the_same_everywhere,
    a_handler_knows_the_time_that_is_left,
    a_token_follows_only_its_own_call,
    errors_keep_their_cause_and_hide_their_traceback,
]


def nothing_else_is_logged(scene):
    causes = [SECRET, "got object", *(["SIGKILL"] if scene.case.ending == "killed_worker" else [])]
    for entry in scene.ledger.find("log"):
        is_alarming = entry.level in ("ERROR", "CRITICAL") or entry.logger == "py.warnings"
        if is_alarming and entry.at > scene.before.at:
            assert any(cause in entry.text for cause in causes), f"{entry.logger} has logged: {entry.text}"


def nothing_else_has_restarted(scene, report):
    assert report.restarts - scene.before.restarts == (scene.case.ending == "killed_worker")


def every_use_of_a_loaded_value_has_ended(scene, calls):
    started = any(call.starts and call.plan.method != "probe" for call in calls)

    def is_closed():
        report = scene.stage.report()
        return not report.held and (report.loads > scene.before.loads or not started or scene.stage.killed)

    scene.wait_for("the loaded values are counted and closed", is_closed)


def the_store_has_exactly_the_blocks_that_have_ended_normally(scene, calls):
    find = scene.ledger.find
    committed = {entry.key for entry in find("committed")}  # The rows are read later, so they include these.
    with closing(sqlite3.connect(store_of(scene.ledger), timeout=LONGEST_WAIT)) as database:
        rows = {key.decode() for (key,) in database.execute("SELECT key FROM rpcnet_values")}
    assert committed <= rows, "a block has ended normally, and its row is missing"
    assert not {entry.key for entry in find("rolled_back")} & rows, "a block has raised, and has left a row"
    counts = [(entry.service, entry.count) for entry in find("counted")]
    assert len(set(counts)) == len(counts), "two blocks of a key have begun on the same value"
    for call in calls:
        if call.answer.status == "OK" and call.plan.method != "probe":
            began_at = call.starts[0].at
            assert any(began_at < each.at < call.answer.at for each in find("committed")), "an answer before its commit"


def each_alarm_commits_once_and_watchers_only_see_commits(scene):
    def rings():
        """Return the number of committed runs and the next time, by key."""
        with closing(sqlite3.connect(store_of(scene.ledger), timeout=LONGEST_WAIT)) as database:
            rows = database.execute("SELECT key, value, alarm_at FROM rpcnet_values WHERE name LIKE ?", [f"{PREFIX}%"])
            return {key.decode(): (cbor2.loads(value)["rings"], alarm_at) for key, value, alarm_at in rows}

    heard = [entry.key for entry in scene.ledger.find("heard")]  # The rows are read later, so they include these.
    found = rings()
    assert {found.get(key) for key in heard} == {(1, None)}, "a watcher has seen a run that is not the only commit"
    if scene.stage.state == "serving":  # This includes the alarms of handlers that were cancelled.
        scene.wait_for("each alarm has committed once", lambda: set(rings().values()) == {(1, None)}, 0.02)


def metrics_count_each_call(scene, report, calls):
    """Compare the counters with the answers."""
    for method in {plan.full_name for plan in scene.plans}:
        counted = Counter(report.served.get(method)) - Counter(scene.before.served.get(method))
        own = [call for call in calls if call.plan.full_name == method]
        known = Counter(call.answer.status for call in own if call.knows_its_status)
        for status in ("OK", "INVALID_ARGUMENT", "PERMISSION_DENIED", *STATUS_OF.values()):
            assert 0 <= counted[status] - known[status] <= len(own) - known.total(), f"{method}: {counted}, not {known}"
        assert counted.total() >= sum(len(call.starts) for call in own), f"{method}: {counted} lacks calls that ran"


def check(scene):
    calls = [Record(scene, plan, number) for plan in scene.plans for number in plan.calls]
    for call in calls:
        for rule in RULES_FOR_EACH_CALL:
            try:
                rule(scene, call)
            except AssertionError as error:
                error.add_note(f"{call.plan}\n{call.answer}")
                raise
    nothing_else_is_logged(scene)
    if scene.stage.setup.stores_values:
        the_store_has_exactly_the_blocks_that_have_ended_normally(scene, calls)
        each_alarm_commits_once_and_watchers_only_see_commits(scene)
    if scene.stage.state != "ended":
        report = scene.stage.report()
        nothing_else_has_restarted(scene, report)
        metrics_count_each_call(scene, report, calls)
        if scene.stage.setup.holds_values:
            every_use_of_a_loaded_value_has_ended(scene, calls)
