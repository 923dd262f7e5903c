"""``hosts=`` with OpenSSH's real client and server, between machines that drop all UDP."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path

import _lab
import _ssh_lab
import pytest

from _scripted_hosts import PATIENCE, ScriptError, eventually, running_script

ROOT = Path(__file__).resolve().parents[2]
NO_UDP = ("-i", "eth0", "-p", "udp")
pytestmark = pytest.mark.skipif(bool(_ssh_lab.why_not()), reason=str(_ssh_lab.why_not()))


@pytest.fixture
def lab():
    """A laptop, ``m1``, ``m2``, and ``m3``, which only a jump through ``m1`` reaches. Logins are noisy."""
    with _lab.hosts(4) as hosts, _ssh_lab.machines(hosts) as machines:
        laptop, *servers = machines
        for machine in machines:
            machine.host.rule(NO_UDP)
            (machine.files / ".bashrc").write_text("printf 'Welcome!'; echo 'You have mail.' >&2")
        servers[2].host.rule(NO_UDP, ("-s", laptop.host.ip))
        (laptop.files / ".ssh" / "config").write_text("Host m3\n  ProxyJump m1\nHost *\n  RequestTTY force\n")
        yield machines


def script_on(laptop):
    return running_script(laptop.files / "project", laptop.command("env", "-C", "project", sys.executable, "script.py"))


def run_on(laptop, *arguments):
    command = laptop.command("env", "-C", "project", sys.executable, *arguments)
    done = subprocess.run(command, capture_output=True, text=True, timeout=3 * PATIENCE, check=False)
    assert done.returncode == 0, done.stderr
    return done


def nothing_is_left(machines):
    return eventually(lambda: not any(machine.leftovers() for machine in machines))


AWAIT_DEATH = 'import os, time; os.uname().nodename == "m2" and (open("doomed", "w").close(), time.sleep(3600))'


def while_killing(machine, function, *arguments):
    """Call a function, and kill a machine when a job has reached ``AWAIT_DEATH`` there."""
    with ThreadPoolExecutor() as threads:
        running = threads.submit(function, *arguments)
        eventually(lambda: (machine.files / "doomed").exists() or running.done())
        machine.kill()
        done = running.result()
    assert "a host is lost, and will be started again: m2 is cut off" in done.stderr
    return done


def test_the_pipeline_gives_the_local_result_also_after_an_edit_and_with_a_killed_host(lab):
    pd = pytest.importorskip("pandas")
    project = lab[0].files / "project"
    shutil.copytree(ROOT / "examples" / "pipeline", project / "examples" / "pipeline")
    (project / "examples" / "__init__.py").touch()
    shutil.copytree(project, lab[1].files / "project")  # m1 has the directory, and keeps the old code

    def run(*options):
        (project / "sales.parquet").unlink(missing_ok=True)
        done = run_on(lab[0], "-m", "examples.pipeline", "--rows=6000", "--chunk-rows=200", *options)
        assert "left out" not in done.stderr
        return done

    run()
    local = pd.read_parquet(project / "sales.parquet")
    run("--hosts", "m1", "m2", "m3")
    pd.testing.assert_frame_equal(pd.read_parquet(project / "sales.parquet"), local, check_exact=True)
    assert nothing_is_left(lab)

    code = project / "examples" / "pipeline" / "sales.py"
    code.write_text(code.read_text().replace('rows["cents"] = ', f'{AWAIT_DEATH}; rows["cents"] = 2 * '))
    while_killing(lab[2], run, "--hosts", "m1", "m2", "m3")
    edited = pd.read_parquet(project / "sales.parquet")
    pd.testing.assert_frame_equal(edited, local.assign(cents=2 * local.cents), check_exact=True)
    assert nothing_is_left([lab[0], lab[1], lab[3]])


SEARCH = """
import joblib
from sklearn.datasets import make_classification
from sklearn.model_selection import GridSearchCV
from sklearn.tree import DecisionTreeClassifier
from rpcnet.ext.futures import ClusterExecutor
from scoring import score

def search():
    grid = {"max_depth": range(1, 13), "criterion": ["gini", "entropy"]}
    found = GridSearchCV(DecisionTreeClassifier(random_state=0), grid, scoring=score, error_score="raise")
    return found.fit(*make_classification(2000, random_state=0)).cv_results_["mean_test_score"].tolist()

with ClusterExecutor(1, hosts=["m1", "m2", "m3"], idempotent=True) as pool:
    with joblib.parallel_config(backend=pool.joblib_backend(), n_jobs=-1):
        workers, scores = joblib.effective_n_jobs(None), search()
print(workers, scores == search(), min(scores) > 0)
"""


@pytest.mark.skipif(find_spec("sklearn") is None, reason="needs scikit-learn")
def test_a_search_of_scikit_learn_gives_the_local_result_also_after_an_edit_and_with_a_killed_host(lab):
    laptop, _, doomed, _ = lab
    (laptop.files / "project").mkdir()
    (laptop.files / "project" / "search.py").write_text(SEARCH)
    (scoring := laptop.files / "project" / "scoring.py").write_text("def score(model, x, y): return model.score(x, y)")
    assert run_on(laptop, "search.py").stdout == "3 True True\n"
    scoring.write_text(f"def score(model, x, y): {AWAIT_DEATH}; return -model.score(x, y)")
    assert while_killing(doomed, run_on, laptop, "search.py").stdout == "3 True False\n"


def test_each_failure_of_ssh_names_its_host_and_the_remedy(lab):
    laptop, m1, m2, m3 = lab
    m3.host.rule(("-s", laptop.host.ip), ("-s", m1.host.ip))
    (m2.files / ".ssh" / "authorized_keys").unlink()
    known = laptop.files / ".ssh" / "known_hosts"
    before = f"{known.read_text()}changed {(laptop.files / '.ssh' / 'id_ed25519.pub').read_text()}"
    known.write_text(before)
    aliases = "".join(f"Host {name}\n  HostName m1\n  HostKeyAlias {name}\n" for name in ("unknown", "changed"))
    (laptop.files / ".ssh" / "config").write_text(f"{aliases}Host behind\n  ProxyJump unknown\n")
    (m1.files / "full").mkdir()
    full = ["ssh", "m1", "unshare -m sh -c 'mount -t tmpfs -o size=4k none full && TMPDIR=$HOME/full exec $0'"]
    messages = {
        "'typo'": r"typo has not started.*check the name.*\n +ssh: Could not resolve hostname typo",
        "'m2'": r"m2 has not started.*ssh-copy-id.*\n +dev@m2: Permission denied",
        "'unknown'": r"unknown has not started.*run `ssh unknown` once.*\n( .*\n)* +Host key verification failed",
        "'behind'": r"behind has not started.*run `ssh behind` once",
        "'changed'": r"changed has not started.*why its host key has changed",
        "Host('m3', start_timeout=3)": r"m3 has not (answered|started).*check that `ssh m3 python3 -V` works",
        "Host('m1', python='python9')": r"m1 has not started.*install Python.*\n( .*\n)* +found no Python as python9",
        f"Host('full', command={full})": r"full cannot store the code in .*full: No space left on device; make room",
    }
    with script_on(laptop) as script:
        (laptop.files / "project" / "long.py").write_text("#" * 100_000)
        with pytest.raises(ScriptError, match="no host has started") as caught:
            script(f"start(hosts=[{', '.join(messages)}], include=['long.py'])")
        for message in messages.values():
            caught.match(f"\n{message}")
        assert script("start(hosts=['typo', 'm1'])") == {"m1": "alive"}
        assert script.on("m1", "os.getcwd()") == str(m1.home)
        assert script.end() == 0
    assert known.read_text() == before
    assert nothing_is_left(lab)


def test_a_host_that_is_cut_off_returns_without_its_old_processes(lab):
    laptop, m1, _, _ = lab
    with script_on(laptop) as script:
        script("start(hosts=[Host('m1', start_timeout=5)], config=rpcnet.RpcConfig(silence_timeout=5))")
        script("begin('repeatable', 'wait_for(\"go\")')")
        script.wait_for_line("[m1] waiting")
        before = len(m1.leftovers())
        m1.host.drop_from([laptop.host])
        laptop.host.drop_from([m1.host])
        assert "m1 has been silent" in script.wait_for_line("a host is lost")
        # The end of the connection never reaches m1, as if the laptop had changed its network.
        _lab.run(*laptop.host.prefix, "ip", "address", "flush", "dev", "eth0")
        _lab.run(*laptop.host.prefix, "ip", "address", "add", "10.77.0.99/24", "dev", "eth0")
        laptop.host.rule(NO_UDP)
        script.wait_for_line("[m1] waiting", 2)
        assert len(m1.leftovers()) == before
        (m1.files / "go").touch()
        assert script("finish()") == ["m1"]
        assert script.end() == 0
    assert nothing_is_left(lab)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_a_script_survives_a_suspension_and_leaves_nothing_when_it_is_ended(lab, number):
    laptop, m1, _, m3 = lab
    with script_on(laptop) as script:
        script("start(hosts=['m1', 'm3'], config=rpcnet.RpcConfig(silence_timeout=3))")
        script("begin('run', '[wait_for(\"go\"), time.sleep(6), Path(\"done\").touch()][0]', 2)")
        script.wait_for_line("] waiting", 2)
        os.killpg(script.process.pid, signal.SIGSTOP)
        for machine in (m1, m3):
            (machine.files / "go").touch()
        eventually(lambda: all((machine.files / "done").exists() for machine in (m1, m3)))
        os.killpg(script.process.pid, signal.SIGCONT)
        assert script("finish()") == ["m1", "m3"]
        assert "0.0.0.0" not in _lab.run(*m1.host.prefix, "ss", "-Hlun").replace("0.0.0.0:*", "")

        script("begin('run', 'wait_for(\"never\")', 2)")
        script.wait_for_line("] waiting", 4)
        # The script waits in a call, because Python misses a signal that comes just before it reads its input.
        script.send("print('calling', flush=True) or on('m1', '0')")
        script.wait_for_line("calling")
        os.killpg(script.process.pid, number)
        assert nothing_is_left(lab)


def test_sixteen_hosts_behind_one_jump_host_work_and_get_a_shared_argument_once():
    with _lab.hosts(17) as hosts, _ssh_lab.machines(hosts) as (laptop, *servers), script_on(laptop) as script:
        (laptop.files / ".ssh" / "config").write_text("Host m* !m1\n  ProxyJump m1\n")
        names = sorted(server.name for server in servers)
        assert script(f"start(hosts=[Host(name, start_timeout=120) for name in {names}])") == dict.fromkeys(
            names, "alive"
        )
        script("begin('run', 'wait_for(\"go\")', 16)")
        script.wait_for_line("] waiting", 16)
        for server in servers:
            (server.files / "go").touch()
        assert script("finish()") == names

        def sent():
            return int(_lab.run(*laptop.host.prefix, "cat", "/sys/class/net/eth0/statistics/tx_bytes"))

        before, run = sent(), "__import__('functools').partial(cluster.stub(Jobs).run, data=os.urandom(2_000_000))"
        results = script(f"list(scatter({run}, ['[len(data), time.sleep(0.1)][0]'] * 160).__enter__())")
        assert results == ["2000000"] * 160
        assert sent() - before < 1.2 * 16 * 2_000_000
        assert script.end() == 0
        assert nothing_is_left(servers)
