"""The Script learner in simulation, with scripts that need only NumPy."""

import os
import re
import subprocess
import sys
import threading
import time
import venv
from pathlib import Path

import numpy as np
import pytest
import safetensors
from safetensors.numpy import save_file

import hansa as hs
from hansa.artifacts import model_file
from hansa.cli.plan_summary import explanation
from hansa.errors import ConfigError
from hansa.learners import Script
from tests.learners.script.scripts import PARTIES, TEMPLATE, simulate, zeros

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")
slow = pytest.mark.slow


def is_alive(pid):
    status = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True, check=False).stdout
    return bool(status.strip()) and not status.strip().startswith("Z")


def wait_until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.mark.slow
def test_first_partys_script_supplies_the_model_and_updates_are_weighted(tmp_path):
    run = simulate(tmp_path, learner=Script(program="p"))
    assert run.params["w"] == pytest.approx([2.5 * 0.75] * 2)
    assert "party_loss" in run.summary()


@slow
@pytest.mark.parametrize(
    ("fault", "logged"),
    [
        ("raise ValueError('bad row')", "bad row"),
        ("os.kill(os.getpid(), signal.SIGKILL)", "exit status 137"),
        ("client.send({'v': model['w']}, examples=1); continue", "'w' is missing"),
        ("client.send({**model, 'v': np.ones(1)}, examples=1); continue", "has no 'v'"),
        ("client.send({'w': np.ones((2, 1))}, examples=1); continue", "has shape (2, 1)"),
        ("model['w'][0] = np.nan", "NaN"),
        ("client.send(model, examples=-1); continue", "invalid number of examples"),
        ("continue", "must call send()"),
        ("(task.state / 'cache').symlink_to(os.path.abspath('train.py'))", "a link that leads out"),
        ("open(task.state / 'large', 'wb').truncate(10**11)", "set max_size"),
        ("task.state.with_suffix('.answer').symlink_to('heartbeat'); time.sleep(600)", "is a symbolic link"),
    ],
)
def test_faulty_script_costs_its_party_one_round(tmp_path, fault, logged):
    run = simulate(tmp_path, f"if (task.party, task.round) == ('b', 1): {fault}", retries=0)
    assert run.params["w"] == pytest.approx([(0.5 + 2.5) / 2] * 2)
    assert logged in (tmp_path / "run/logs/party-b.log").read_text()


@slow
def test_killed_script_repeats_its_task(tmp_path):
    body = "if task.round == 2 and not os.path.exists('killed'): os.mkdir('killed'); os.kill(os.getpid(), 9)"
    assert simulate(tmp_path, body, parties={"a": {"target": 1}}).params["w"].tolist() == [0.75, 0.75]


@slow
def test_hung_script_is_cancelled_with_its_daemons(tmp_path):
    daemon = "subprocess.run(['sh', '-c', 'trap \"\" TERM; sleep 600 & echo $! > daemon'], start_new_session=True)"
    cancel = ["sh", "-c", "echo {job} > cancelled"]
    run = simulate(tmp_path, f"{daemon}; time.sleep(600)", parties={"a": {"target": 1}}, timeout=3, cancel=cancel)
    assert "timed out" in run.summary()
    assert (tmp_path / "cancelled").read_text().startswith("hansa-")
    assert sys.platform != "linux" or not is_alive((tmp_path / "daemon").read_text().strip())


@slow
def test_time_in_a_queue_does_not_count_against_the_timeout(tmp_path):
    command = ["sh", "-c", "sleep 3; exec python train.py 1"]
    assert simulate(tmp_path, parties={"a": {}}, command=command, timeout=2.5).params["w"][0] == 0.75


@slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a process adopt orphans")
@pytest.mark.parametrize("victim", ["worker", "guardian"])
def test_no_process_survives_sigkill(tmp_path, victim):
    body = (
        "subprocess.run(['sh', '-c', f'sleep 600 & echo $! {os.getpid()} {os.getppid()} > new; mv new pids'],"
        " start_new_session=True); time.sleep(600)"
    )
    (tmp_path / "train.py").write_text(TEMPLATE.format(body=body))
    driver = (
        "import hansa as hs; plan = hs.Plan(hs.FedAvg(rounds=1, cohort=1), hs.learners.Script(program='p'));"
        "hs.simulate(plan, hs.data.local({'a': {}}), folder='run',"
        " programs={'p': {'command': ['python', 'train.py', '1'], 'retries': 0}})"
    )
    with subprocess.Popen([sys.executable, "-c", driver], cwd=tmp_path, stderr=subprocess.DEVNULL) as worker:
        wait_until((tmp_path / "pids").exists)
        pids = [int(pid) for pid in (tmp_path / "pids").read_text().split()]
        os.kill(worker.pid if victim == "worker" else pids[-1], 9)
    wait_until(lambda: not any(map(is_alive, pids)))
    assert not list(tmp_path.glob("run/state/*/hansa-*"))


@slow
def test_job_outside_the_process_tree_needs_only_the_exchange_folder(tmp_path):
    """A stand-in for srun and docker run: no signal reaches the job, and it inherits two variables."""
    statuses = []

    def schedule():
        wait_until((tmp_path / "job").exists)
        environment = dict(zip(["HANSA_EXCHANGE", "PYTHONPATH"], (tmp_path / "job").read_text().split(), strict=True))
        job = subprocess.run([sys.executable, "train.py", "1"], cwd=tmp_path, env=environment, check=False)
        statuses.append(job.returncode)

    scheduler = threading.Thread(target=schedule)
    scheduler.start()
    run = simulate(
        tmp_path, "if task.round == 2: os.mkdir('hangs'); time.sleep(600)", parties={"a": {}}, exchange="shared",
        command=["sh", "-c", "echo $HANSA_EXCHANGE $PYTHONPATH > new; mv new job; until [ -d hangs ]; do sleep 0.1; done"],
        retries=0,
    )  # fmt: skip
    scheduler.join()
    assert "round 2" in run.summary() and statuses == [1]


@slow
def test_script_in_a_container_learns_its_site_from_the_exchange_folder(tmp_path):
    body = "open('seen', 'w').write(' '.join(os.environ['HANSA_' + name] for name in ('PARTY', 'DATA', 'OUTPUT')))"
    launcher = (
        f"env -i HANSA_EXCHANGE=$HANSA_EXCHANGE PYTHONPATH=$PYTHONPATH HANSA_OUTPUT=/own {sys.executable} train.py 1"
    )

    simulate(tmp_path, body, parties={"a": {"path": str(tmp_path)}}, command=["sh", "-c", launcher]).raise_if_failed()

    assert (tmp_path / "seen").read_text() == f"a {tmp_path} /own"


@slow
def test_command_line_takes_the_program_from_the_plan_file(tmp_path):
    (tmp_path / "train.py").write_text(TEMPLATE.format(body=""))
    (tmp_path / "plan.toml").write_text("""
        protocol = { name = "fedavg", rounds = 2, cohort = 2 }
        learner = { name = "script", program = "train" }
        data = { source = "site:", sites = { a = { target = 1 }, b = { target = 3 } } }
        simulation.programs.train.command = ["python", "train.py", "{target}"]
    """)
    (tmp_path / "elsewhere").mkdir()
    subprocess.run([sys.executable, "-m", "hansa", "simulate", "../plan.toml"], cwd=tmp_path / "elsewhere", check=True)
    (model,) = tmp_path.rglob("model.safetensors")
    assert model_file.read(model)["w"] == pytest.approx([2.5 * 0.75] * 2)


@slow
def test_state_is_committed_only_with_an_update(tmp_path):
    body = (
        "file = task.state / 'rounds'; file.write_text((file.read_text() if file.exists() else '') + str(task.round))\n"
        "    if (task.party, task.round) == ('b', 2): sys.exit(1)"
    )
    simulate(tmp_path, body, protocol=hs.FedAvg(rounds=3, cohort=2, quorum=0.5), lifetime="round")
    assert [(tmp_path / f"run/state/party-{name}/round-3/rounds").read_text() for name in "ab"] == ["123", "13"]


@slow
def test_script_that_answers_one_task_is_launched_again(tmp_path):
    source = """
        from hansa import client
        task = client.receive()
        client.send({"w": task.tensors["w"] + task.config["step"]}, examples=1)
    """
    run = simulate(tmp_path, source=source, learner=Script(program="p", initial=zeros, config={"step": 2}))
    assert run.params["w"].tolist() == [4, 4]


@slow
@pytest.mark.parametrize("kind", ["FULL", "DIFF"])
def test_nvflare_script_runs_in_an_environment_without_hansa(tmp_path, kind):
    venv.create(tmp_path / "env")
    (packages,) = (tmp_path / "env").glob("lib/*/site-packages")
    for module in (np, safetensors):
        folder = Path(module.__file__).parent
        for path in filter(Path.exists, (folder, folder.with_suffix(".libs"))):
            (packages / path.name).symlink_to(path)
    source = f"""
        import importlib.util
        import hansa.client as flare
        from hansa.client.tracking import SummaryWriter
        assert not importlib.util.find_spec("msgspec") and not importlib.util.find_spec("hansa.plan")
        flare.init()
        steps = dict(a=1, b=3)[flare.system_info()["site_name"]]
        while flare.is_running():
            received = flare.receive()
            SummaryWriter().add_scalar("round", received.current_round)
            w = steps + received.params["w"] * {kind == "FULL"}
            flare.send(flare.FLModel(flare.ParamsType.{kind}, dict(w=w), meta=dict(NUM_STEPS_CURRENT_ROUND=steps)))
    """
    command, environment = [tmp_path / "env/bin/python", "train.py"], {"PYTHONPATH": ""}
    assert simulate(tmp_path, source=source, command=command, environment=environment).params["w"].tolist() == [5, 5]
    log = (tmp_path / "run/logs/party-a.log").read_text()
    assert "round = 1" in log and "evaluate" not in log  # it would have trained on an evaluation task


@slow
def test_roles_apply_to_a_foreign_model_file(tmp_path):
    save_file({name: np.zeros(1, np.float32) for name in ("head", "steps", "var", "w")}, tmp_path / "m.safetensors")
    source = """
        from hansa import client
        while task := client.receive():
            client.send({"steps": [0.5], **{name: t + 1 for name, t in task.tensors.items()}}, examples=1)
    """
    learner = Script(program="p", roles={"var": "statistic", "steps": "counter", "head": "local"})
    params = simulate(tmp_path, source=source, learner=learner, inputs={"model": tmp_path / "m.safetensors"}).params
    assert {name: t.item() for name, t in params.tensors().items()} == {"head": 0, "w": 2, "var": 2}
    assert params.layout.buffers == {"var"}


@slow
def test_script_outside_hansa_trains_locally_or_saves_its_model(tmp_path):
    def run(source, **variables):
        command = [sys.executable, "-c", source, "1"]
        return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)

    local = run(TEMPLATE.format(body="print(model['w'][0])"), HANSA_ROUNDS="2")
    assert local.stdout.split() == ["0.5", "0.75"] and "trains locally" in local.stderr
    assert not run(TEMPLATE.format(body="print(1)"), HANSA_SAVE_MODEL=str(tmp_path / "m")).stdout
    assert model_file.read(tmp_path / "m").equals(hs.core.params.Params.of(zeros(), dtype="float64"))
    assert "not launched by Hansa" in run("from hansa import client; client.receive()").stderr


@pytest.mark.slow
def test_client_imports_only_numpy():
    source = "import sys; before = {*sys.modules}; import hansa.client; print(*{*sys.modules} - before)"
    modules = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, check=True).stdout.split()
    packages = {name.partition(".")[0] for name in modules} - sys.stdlib_module_names
    assert {name for name in packages if "cython" not in name} == {"hansa", "numpy"}


@slow
def test_fedprox_needs_a_script_that_uses_the_proximal_term(tmp_path):
    protocol = hs.FedProx(rounds=1, cohort=2, mu=0.25)
    ignored = simulate(tmp_path, protocol=protocol)
    assert ignored.status == "failed" and "ignored the proximal term" in str(ignored.failures)
    (tmp_path / "used").mkdir()
    run = simulate(
        tmp_path / "used", 'model["w"] -= task.proximal_mu * (model["w"] - task.tensors["w"])', protocol=protocol
    )
    assert run.params["w"] == pytest.approx([2.5 * 0.5 * 0.75] * 2)


@slow
def test_local_only_baseline_is_evaluated_by_all_parties_and_workers_are_ignored(tmp_path):
    (tmp_path / "train.py").write_text(TEMPLATE.format(body=""))
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=2), Script(program="p"))
    programs = {"p": {"command": ["python", "train.py", "{target}"], "folder": tmp_path}}
    with pytest.warns(RuntimeWarning, match="runs the programs in turn"):
        run = hs.simulate(plan, hs.data.local(PARTIES), programs=programs, baselines=True, workers=2)
    losses = [(0.75 * own - other) ** 2 for own in (1, 3) for other in (1, 3)]
    assert run.baselines == {"local only": {"loss": pytest.approx(np.mean(losses))}}
    assert re.search(r"federated +1\.0156", run.summary())


def test_mistakes_are_rejected_before_the_run():
    with pytest.raises(ConfigError, match="never names a command"):
        Script(program="python train.py")
    with pytest.raises(ConfigError, match="full-batch gradients"):
        hs.Plan(hs.horizontal.FedSGD(rounds=1, cohort=2), Script(program="p"))
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), Script(program="p"))
    with pytest.raises(ConfigError, match=r"\[simulation.programs.p\]"):
        hs.simulate(plan, hs.data.local(PARTIES))
    with pytest.raises(ConfigError, match="no setting 'comand'"):
        hs.simulate(plan, hs.data.local(PARTIES), programs={"p": {"comand": ["x"]}})
    assert "determinism is up to that script" in explanation(plan).text()


@pytest.mark.parametrize(("size", "text"), [(3, "12 bytes"), (500, "2.0 kB")])
def test_explain_measures_the_initial_model_file(tmp_path, size, text):
    save_file({"w": np.zeros(size, np.float32)}, tmp_path / "initial.safetensors")
    (tmp_path / "plan.toml").write_text(
        '[protocol]\nname = "fedavg"\nrounds = 1\ncohort = 1\n[learner]\nname = "script"\nprogram = "p"\n'
        '[data]\nsource = "site:"\nsites.north = {}\n[inputs]\nmodel = "file:initial.safetensors"\n'
    )
    summary = explanation(hs.Plan.load(tmp_path / "plan.toml"))
    assert summary.model_bytes == 4 * size and f"(at least {text} each)" in summary.text()
