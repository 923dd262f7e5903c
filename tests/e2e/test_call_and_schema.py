"""``rpcnet call`` and ``rpcnet schema`` against a node in a separate process.

Most commands run in the test process, on its own descriptors; those that are interrupted have their own process.
"""

from __future__ import annotations

import json
import os
import secrets
import signal
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from _commands import SECRET, Runner, Server, line_of, process, serving
from click.testing import CliRunner

import rpcnet
from _pki import GOSSIP_KEY, Authority, Files, root
from rpcnet.cli.app import app

pytestmark = pytest.mark.traced

JOB = 'job={"id": 7}'


@pytest.fixture(scope="module")
def printer() -> Iterator[Server]:
    with serving("--name", "printer") as server:
        yield server


@pytest.fixture
def run(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Runner:
    monkeypatch.setenv("RPCNET_SECRET", SECRET)
    return Runner(capfd)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("arguments", "result"),
    [
        (["submit", JOB], {"id": 7, "words": ["1 in RED"], "due": None}),
        (["submit", JOB, "copies=2", "colour=BLUE"], {"id": 7, "words": ["2 in BLUE"], "due": None}),
        (["submit", JOB, "colour=2"], {"id": 7, "words": ["1 in BLUE"], "due": None}),
        (["submit", 'job={"id": 7, "due": "2026-03-01"}'], {"id": 7, "words": ["1 in RED"], "due": "2026-03-01"}),
        (["submit", "--data", '{"job": {"id": 8}, "copies": 3}'], {"id": 8, "words": ["3 in RED"], "due": None}),
        (["submit", JOB, "--metadata", "by=Ada"], {"id": 7, "words": ["1 in RED", "Ada"], "due": None}),
        (["values", "rights=READ|WRITE", 'shape={"side": 1}'], [3, ["Square", {"side": 1.0}], "AP8=", "Infinity"]),
        (["values", "rights=1"], [1, None, "AP8=", "Infinity"]),
        (["text", "codes=[252, 155, 34]"], '\xfc\x9b"'),
    ],
)
def test_a_method_is_called_with_arguments_as_described_by_its_schema(
    printer: Server, run: Runner, arguments: Sequence[str], result: object
) -> None:
    name, *rest = arguments
    assert run("call", "--node", printer.address, f"Printing.{name}", *rest).value == result


def test_no_control_character_reaches_the_terminal(printer: Server, run: Runner) -> None:
    assert run("call", "--node", printer.address, "Printing.text", "codes=[155, 27, 228]").said == '"\\u009b\\u001bä"\n'
    refused = run("call", "--node", printer.address, "Printing.submit", JOB, "copies=0")
    assert refused.complained == "NOT_FOUND: no \\x1b[31mcopies\n"


@pytest.mark.slow
def test_streamed_results_are_printed_one_per_line(printer: Server, run: Runner) -> None:
    assert run("call", "--node", printer.address, "Printing.count", "upto=1000").values == list(range(1000))


def test_results_before_an_error_are_printed(printer: Server, run: Runner) -> None:
    failed = run("call", "--node", printer.address, "Printing.count", "upto=3", "fail=true")
    assert (failed.code, failed.said, failed.complained) == (75, "0\n1\n2\n", "OUT_OF_RANGE: no more numbers\n")


@pytest.mark.slow
def test_streamed_requests_are_read_from_standard_input(printer: Server, run: Runner) -> None:
    total = ("call", "--node", printer.address, "Printing.total", "start=5")
    assert run(*total, stdin=b"1\n2\n\n 3").value == 11
    assert run(*total, "times=2", stdin=b"\xef\xbb\xbf1\r\n2").value == 11
    assert run(*total, stdin="1\r\n2\r\n".encode("utf-16")).value == 8
    assert run(*total, stdin="1\r\n".encode("utf-8-sig") + "2".encode("utf-8-sig")).value == 8
    assert run(*total).value == 5
    assert run(*total, stdin="\n".join(map(str, range(5_000))).encode()).value == 5 + sum(range(5_000))


@pytest.mark.slow
def test_files_are_sent_and_saved(printer: Server, run: Runner, tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.write_bytes(bytes(range(256)) * 8192)
    call = ("call", "--node", printer.address)
    assert run(*call, "Printing.reversed", "--input", str(source), "--output", str(target)).said == ""
    assert target.read_bytes() == source.read_bytes()[::-1]
    assert run(*call, "Printing.length", "--input", str(source)).value == 2_097_152
    for name, option, problem in (
        ("total", "--input", "--input sends a stream of bytes, and the method takes a stream of int"),
        ("text", "--input", "--input sends a stream of bytes, and the method takes no stream"),
        ("count", "--output", "--output saves a stream of bytes, and the method returns a stream of int"),
        ("text", "--output", "--output saves a stream of bytes, and the method returns str"),
    ):
        argument = {"total": "start=0", "text": "codes=[]", "count": "upto=1"}[name]
        refused = run(*call, f"Printing.{name}", argument, option, str(source))
        assert (refused.code, problem in refused.complained) == (2, True)
    assert run(*call, "Printing.reversed", "--input", str(tmp_path / "missing")).code == 2


def test_a_node_may_answer_before_the_requests_have_ended(printer: Server, run: Runner) -> None:
    reader, writer = os.pipe()
    try:
        os.write(writer, b"1\n-1\n")
        assert run("call", "--node", printer.address, "Printing.total", "start=0", stdin=reader).value == -1
    finally:
        os.close(writer)
        os.close(reader)


@pytest.mark.slow
def test_results_are_printed_immediately_and_a_signal_stops_the_wait_for_more(printer: Server) -> None:
    with process("call", "--node", printer.address, "Printing.upper") as call:
        assert call.stdin is not None
        for word in ("a", "\u00fc"):
            call.stdin.write(f'"{word}"\n')
            call.stdin.flush()
            assert line_of(call.stdout) == f'"{word.upper()}"'
        call.terminate()
        assert call.wait() == 128 + signal.SIGTERM


@pytest.mark.medium
@pytest.mark.parametrize(
    ("stdin", "problem"),
    [
        (b"1\n\nx\n", "Printing.total: line 3 of standard input: not valid JSON: "),
        (b"[\n1\n]\n", "Printing.total: line 1 of standard input: begins a JSON array that does not end on this line"),
        (b'1\n"2"\n', 'Printing.total: line 2 of standard input: expected int, got "2"'),
        (b"1\n\xff\n", "Printing.total: standard input: 'utf-8' codec can't decode byte 0xff"),
        ("1\n2".encode("utf-16")[:-1], "Printing.total: standard input: 'utf-16"),
    ],
)
def test_an_invalid_request_ends_the_call_and_reports_its_line(
    printer: Server, run: Runner, stdin: bytes, problem: str
) -> None:
    failed = run("call", "--node", printer.address, "Printing.total", "start=0", stdin=stdin)
    assert (failed.code, failed.said) == (2, "")
    assert failed.complained.startswith(f"rpcnet: {problem}")


@pytest.mark.medium
@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        ("Printing.submit job={}", 2, "rpcnet: Printing.submit: job: Job needs the field 'id': int"),
        ("Printing.submit", 2, "rpcnet: Printing.submit: job: is missing: Job"),
        ("Printing.total start=1 numbers=[]", 2, "Printing.total: numbers: is a stream: it comes from standard input"),
        ("Printing", 2, "rpcnet: Printing is a service; its methods are: count, length, reversed, submit, text, "),
        (
            "Printing.fly",
            76,
            "UNIMPLEMENTED: Printing has no method 'fly'; it has: count, length, reversed, submit, ",
        ),
        ("Print.submit", 76, "UNIMPLEMENTED: 'Print.submit' is not served here; available: Printing, "),
        ("rpcnet.Health.check service=Print", 69, "NOT_FOUND: there is no service 'Print' here"),
        ("Printing.wait --metadata x", 2, "rpcnet: --metadata 'x': write KEY=VALUE"),
        ("Printing.wait --ca x", 2, "rpcnet: --ca, --cert and --key belong together"),
    ],
)
def test_errors_are_reported_with_a_status_code_in_one_line(
    printer: Server, run: Runner, arguments: str, code: int, words: str
) -> None:
    failed = run("call", "--node", printer.address, *arguments.split())
    assert (failed.code, failed.said) == (code, "")
    assert words in failed.complained
    assert failed.complained.count("\n") == 1


@pytest.mark.parametrize("timeout", ["0", "-1", "nan"])
def test_an_invalid_timeout_is_rejected(run: Runner, timeout: str) -> None:
    result = CliRunner().invoke(app, ["call", "127.0.0.1:1", "Printing.wait", "--timeout", timeout])
    assert (result.exit_code, result.stderr) == (2, f"rpcnet: --timeout {timeout}: must be above 0\n")


@pytest.mark.medium
def test_a_declared_error_is_shown_with_its_fields(printer: Server, run: Runner) -> None:
    submit = ("call", "--node", printer.address, "Printing.submit", JOB)
    failed = run(*submit, "copies=100")
    printer_id = "00000000-0000-0000-0000-000000000007"
    assert (failed.code, failed.complained) == (
        73,
        f'FAILED_PRECONDITION: OutOfPaper(tray=3, printer="{printer_id}")\n',
    )
    told = json.loads(run(*submit, "copies=100", "--json").complained)
    assert (told["error"], told["fields"]) == ("OutOfPaper", {"tray": 3, "printer": printer_id})
    assert run(*submit, "copies=101").complained == "UNAVAILABLE: page 101\n"


def test_an_error_as_json_contains_the_call_id_and_the_nodes_it_passed(printer: Server, run: Runner) -> None:
    failed = run("call", "--node", printer.address, "Printing.submit", JOB, "copies=13", "--json")
    told = json.loads(failed.complained)
    call_id = told["call_id"]
    assert call_id
    assert (failed.code, told["status"], told["code"]) == (77, "INTERNAL", 13)
    assert told["hops"] == [{"node": "printer", "method": "Printing.submit", "call_id": call_id}]


@pytest.mark.medium
def test_built_in_services_can_be_called(printer: Server, run: Runner) -> None:
    status = {"live": True, "ready": True, "draining": False}
    assert run("call", "--node", printer.address, "rpcnet.Health.check").value == status
    services = run("call", "--node", printer.address, "rpcnet.Reflection.services").value
    assert "Printing" in [each["name"] for each in services]


@pytest.mark.slow
def test_a_node_is_found_by_name_through_another_node(printer: Server, run: Runner) -> None:
    with serving("--name", "other", "--seed", printer.address) as other:
        through = ("--seed", other.address)
        for name in ("other", "printer"):
            assert run("call", "--node", name, "rpcnet.Health.check", *through).value["live"]
        unknown = run("call", "--node", "third", "rpcnet.Health.check", *through)
    complaint = "rpcnet: no node is called 'third'; there is: other, printer\n"
    assert (unknown.code, unknown.complained) == (1, complaint)


def test_an_expired_timeout_is_reported_as_deadline_exceeded(printer: Server) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        result = CliRunner().invoke(app, ["call", "--node", address, "Printing.wait", "--timeout", "0.1", "--json"])
        told = json.loads(result.stderr)
        assert (result.exit_code, told["status"]) == (68, "DEADLINE_EXCEEDED")
        assert told["message"] == f"{address} has not answered within 0.1 s"


def test_a_caller_with_another_secret_is_rejected(
    printer: Server, run: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RPCNET_SECRET", secrets.token_urlsafe(32))
    failed = run("schema", "--node", printer.address, "--json")
    assert (failed.code, json.loads(failed.complained)["status"]) == (80, "UNAUTHENTICATED")


@pytest.mark.medium
def test_a_refused_command_names_what_saving_has_added_to_its_secret(
    printer: Server, run: Runner, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("RPCNET_SECRET", f"{SECRET}\r")
    assert "RPCNET_SECRET has spaces or a line end" in run("schema", "--node", printer.address).complained


@pytest.mark.slow
def test_ctrl_c_cancels_the_handler_on_the_node(printer: Server) -> None:
    with process("call", "--node", printer.address, "Printing.wait") as call:
        assert line_of(call.stdout) == '"waiting"'
        call.send_signal(signal.SIGINT)
        assert call.wait() == 130
        assert call.stderr is not None
        assert call.stderr.read() == ""
    while line_of(printer.popen.stderr) != "cancelled":  # after the log entries of other calls
        pass


@pytest.mark.slow
def test_a_command_ends_when_its_output_is_closed(printer: Server) -> None:
    with process("call", "--node", printer.address, "Printing.count", "upto=1000000000") as call:
        assert call.stdout is not None
        assert line_of(call.stdout) == "0"
        call.stdout.close()
        assert call.wait() == 128 + signal.SIGPIPE
        assert call.stderr is not None
        assert call.stderr.read() == ""


def test_a_schema_is_shown_in_python_syntax(printer: Server, run: Runner) -> None:
    shown = run("schema", "--node", printer.address).said
    assert shown.startswith("service Printing, version 2\n  count(upto: int, fail: bool = false) -> stream of int\n")
    assert "  total(start: int, numbers: stream of int, times: int = 1) -> int\n" in shown
    assert "\n\nerror Jammed, UNAVAILABLE\n  message: str\n" in shown
    assert "rpcnet." not in shown


def test_a_single_method_is_shown_with_the_types_it_uses(printer: Server, run: Runner) -> None:
    shown = run("schema", "--node", printer.address, "Printing.values").said
    head, method, *_ = shown.splitlines()
    assert head == "service Printing, version 2"
    assert method.endswith(" -> tuple[Rights, Circle | Square | None, bytes, float]")
    assert ("flag Rights" in shown, "class Job" in shown) == (True, False)


@pytest.mark.medium
def test_a_schema_can_be_printed_as_json_or_cddl(printer: Server, run: Runner) -> None:
    told = run("schema", "--node", printer.address, "--json").value
    assert (told["name"], told["version"]) == ("Printing", 2)
    assert run("schema", "--node", printer.address, "Printing.text", "--json").value == told["methods"]["text"]
    whole = run("schema", "--node", printer.address, "Printing", "--cddl").said
    assert whole.startswith("; service Printing, version 2\n")
    assert "Printing.submit.error.OutOfPaper = {" in whole
    part = run("schema", "--node", printer.address, "Printing.text", "--cddl").said
    assert ("Printing.text.arguments" in part, "Printing.submit" in part) == (True, False)
    both = run("schema", "--node", printer.address, "--cddl", "--json")
    assert (both.code, json.loads(both.complained)["message"]) == (2, "--cddl, --json: name one of the two")


@pytest.mark.slow
def test_a_member_whose_version_accepts_the_arguments_is_selected(run: Runner) -> None:
    with serving("--name", "old", "--tag", "zone=eu", application="_upgraded:Old") as old:
        join = ("--seed", old.address)
        with serving("--name", "new", *join, application="_upgraded:New"):
            prices = (run("call", "shop.price", "item=tea", *join).value for _ in range(40))
            assert all(price in prices for price in ("1: tea", "2: tea")), "calls are balanced"
            assert run("call", "rpcnet.Admin.info", *join).value["name"] == "old"
            assert run("call", "shop.price", "item=tea", "discount=0.1", *join).value == "2: tea"
            assert run("call", "shop.stock", "--node", "new", *join).value == 7
            refused = run("call", "shop.stock", "--where", "zone=eu", *join)
            assert (refused.code, "shop has no method 'stock'" in refused.complained) == (76, True)
            refused = run("call", "shop.price", "item=tea", "colour=red", *join)
            assert (refused.code, "has no parameter 'colour'" in refused.complained) == (2, True)
            refused = run("call", "bank.open", *join)
            assert refused.complained == "UNIMPLEMENTED: no node serves 'bank.open'; there is: shop\n"
            versions = run("schema", "--json", *join).values
            assert [(each["version"], each["nodes"]) for each in versions] == [(1, ["old"]), (2, ["new"])]
            shown = run("schema", "shop.price", *join).said
            assert "service shop, version 1, on old\n  price(item: str) -> str\n" in shown
            assert "service shop, version 2, on new\n  price(item: str, discount: float = 0.0) -> str\n" in shown
            assert "if a client" not in shown
            changed = run("schema", "shop", *join).said
            assert (
                "if a client with the version on old calls that on new:\n"
                "  incompatible: shop.clear: parameter 'mode': Mode.ARCHIVE is 2 at the client and 3 at the server\n"
                "  incompatible: shop.close: parameter 'dry_run' would arrive as 'force' at the server\n"
            ) in changed
            left = run("leave", "--node", "new", *join)
            assert (left.code, left.said) == (0, "left\n")


@pytest.mark.slow
def test_arguments_are_read_from_a_file_or_from_standard_input(
    printer: Server, run: Runner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text, large = ("call", "--node", printer.address, "Printing.submit"), "x" * 3_000_000
    file = tmp_path / "job.json"
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        file.write_text(json.dumps({"job": {"id": 7, "words": ["\u00fc"]}}, ensure_ascii=False), encoding)
        assert run(*text, "--data", f"@{file}").value["id"] == 7
    assert run(*text, "--data", "-", stdin=b'[{"id": 8}]').value["id"] == 8
    file.write_text(json.dumps({"job": {"id": 7, "words": [large]}}))
    assert run(*text, "--data", f"@{file}").value["id"] == 7
    file.write_text(json.dumps({"job": {"id": 7, "words": [large] * 2}}))
    with monkeypatch.context() as patch:
        connect, limited = rpcnet.connect, {"config": rpcnet.RpcConfig(max_message_bytes=4 << 20)}
        patch.setattr(rpcnet, "connect", lambda address, **options: connect(address, **options | limited))
        refused = run(*text, "--data", f"@{file}")
    assert (refused.code, refused.complained.count("\n")) == (2, 1)
    assert "the arguments have 6000" in refused.complained
    for data, problem in (("@missing", "No such file"), ("-", "not valid JSON")):
        refused = run(*text, "--data", data)
        assert (refused.code, problem in refused.complained) == (2, True)
    refused = run("call", "--node", printer.address, "Printing.total", "--data", "-", stdin=b'{"start": 1}')
    assert (refused.code, "write --data @FILE" in refused.complained) == (2, True)


@pytest.mark.medium
@pytest.mark.parametrize("depth", [200, 900, 50_000])
def test_deeply_nested_json_is_rejected_and_not_sent_as_text(printer: Server, run: Runner, depth: int) -> None:
    nested = "[" * depth + "]" * depth
    refused = run("call", "--node", printer.address, "Printing.verbatim", f"value={nested}")
    assert (refused.code, refused.said) == (2, "")
    assert "deep" in refused.complained


def files_of(authority: Authority, folder: Path, name: str, keys: str | None = None) -> tuple[str, ...]:
    files = Files(folder / name).write(ca=authority.pem, leaf=authority.leaf(name), keys=keys)
    more = () if keys is None else ("--gossip-keys", str(files.gossip))
    return ("--ca", str(files.ca), "--cert", str(files.cert), "--key", str(files.key), *more)


@pytest.mark.slow
def test_certificates_can_be_used_instead_of_a_secret(run: Runner, tmp_path: Path) -> None:
    authority = root()
    with serving(*files_of(authority, tmp_path, "printer", GOSSIP_KEY)) as server:
        call = ("call", "--node", server.address, "rpcnet.Health.check")
        assert run(*call, *files_of(authority, tmp_path, "admin")).value["live"]
        assert run(*call, *files_of(root(), tmp_path, "stranger")).code == 80
        assert run(
            "call", "--node", "printer", call[3], "--seed", server.address, *files_of(authority, tmp_path, "chief")
        ).value


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--workers", "1")])
def test_the_code_of_classes_runs_once_on_the_arguments(run: Runner, options: tuple[str, ...]) -> None:
    with process("run", "_signups:Signups", "--profile", "local", "--json", *options) as popen:
        while "address" not in (event := json.loads(line_of(popen.stdout))):
            pass  # A slow start is reported first.
        call = ("call", "--node", event["address"])
        signup = '{"password": "a", "is_admin": true}'
        assert run(*call, "Signups.register", f"signup={signup}").value == "hash of a, False"
        assert run(*call, "Signups.register_all", stdin=signup.encode()).value == ["hash of a"]
        assert run(*call, "Signups.register").value == "hash of guest, False"
        assert "signup: must be given too" in run(*call, "Signups.register", "times=2").complained
        tickets = [run(*call, "Signups.open", 'ticket={"full_name": " Ada"}').value for _ in range(2)]
        assert [(ticket["number"], ticket["full_name"]) for ticket in tickets] == [(1, "Ada"), (2, "Ada")]
