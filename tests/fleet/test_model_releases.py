"""What apps get over a fleet's life: promotions, rollbacks, app updates, restarts, and deleted runs."""

import json
import shutil

import numpy as np
import pytest

from hansa.device import Interface
from tests.fleet.federation import HELPER, SUBMITTER, federation, report
from tests.fleet.phones import CLASSES, FEATURES, POPULATION, WITHOUT_DP, Phones, simulate, write_plan, write_table
from tests.generated.protocols.cluster import CommandFailed, until

pytestmark = pytest.mark.slow


def make_examples(interface):
    x = np.random.default_rng(0).normal(size=(12, *interface.x.shape))
    return x, x.argmax(axis=1)


def submit(fed, folder, source="phones.csv", **settings):
    protocol = WITHOUT_DP | {"rounds": 1, "cohort": 2} | settings
    return fed.submit(write_plan(folder, protocol=protocol, data={"source": f"csv:{source}?target=mode&party=phone"}))


def complete(fed, run):
    for name in ("first", "second"):
        report(fed.make_device(name, POPULATION, examples=make_examples), run, 1)
    fed.wait_for_release(run)
    return run


def get_run(device):
    model = device.latest_model()
    return model and model.run


def test_apps_get_only_releases_that_fit_them(tmp_path):
    with federation(tmp_path / "fed", gateways=2) as fed:
        version_1 = Interface(x_shape=(3,), features=FEATURES, classes=CLASSES)
        app = fed.make_device("app", POPULATION, interface=version_1, examples=make_examples)
        first = complete(fed, submit(fed, tmp_path))
        assert get_run(app) == first

        # Neither the rounds of a run nor a model that awaits its promotion reach an app.
        second = complete(fed, submit(fed, tmp_path, release="manual"))
        assert get_run(app) == get_run(fed.make_device("new", POPULATION)) == first
        with pytest.raises(CommandFailed, match="may not"):
            fed.hansa(SUBMITTER, "fleet", "release", second)
        fed.hansa("hub", "fleet", "release", second[:8])
        until(lambda: get_run(app) == second, "the app has the promoted model")

        # The app's next version has one feature less.
        write_table(tmp_path / "narrow.csv", columns=("phone", *FEATURES[:2], "mode"))
        third = submit(fed, tmp_path, "narrow.csv")
        until(lambda: app.run_once().code == "unfit", "the round opens")
        complete(fed, third)
        assert get_run(fed.make_device("new", POPULATION, interface=Interface(x_shape=(2,)))) == third
        assert get_run(fed.make_device("new", POPULATION, interface=version_1)) == second
        assert get_run(fed.make_device("new", POPULATION, interface=Interface(classes=CLASSES[::-1]))) is None

        # A gateway misses a rollback to a deleted run and a restart of the hub, and loses its disk.
        absent = fed.machines["gateway-2"]
        absent.may_restart.clear()
        absent.process.kill()
        absent.process.wait()
        fed.hansa(SUBMITTER, "delete", first)
        fed.machines["hub"].process.kill()
        until(lambda: fed.machines["hub"].kills, "the hub restarts")

        listed = json.loads(fed.hansa("hub", "fleet", "release", first, "--json")[0])
        assert [(row["run"], row["is_current"]) for row in listed] == [(first, True), (third, True), (second, False)]
        until(lambda: get_run(app) == first, "the app has rolled back")

        shutil.rmtree(fed.folder / "gateway-2" / "devices")
        absent.may_restart.set()
        until(lambda: absent.kills, "the gateway restarts")
        absent.wait_until_ready()
        late = fed.make_device("late", POPULATION, interface=version_1, gateway=fed.gateway_urls["gateway-2"])
        until(lambda: get_run(late) == first, "the gateway has caught up")
        assert late.latest_model().parameters.tolist() == app.latest_model(offline=True).parameters.tolist()


def test_apps_get_a_file_a_better_model_and_any_round_but_nothing_worse(tmp_path):
    def train(fed, rounds=(1, 2), **tables):
        plan_file = write_plan(tmp_path, **tables)
        output, notes = fed.hansa(
            SUBMITTER, "submit", plan_file, "--set", f'deployment.roles.helper.nodes=["{HELPER}"]'
        )
        Phones(fed, plan_file).report(output.strip(), *rounds)
        return output.strip(), notes

    plan_file = write_plan(tmp_path)
    pretrained = simulate(plan_file, folder=tmp_path / "pretrained")
    model_file = tmp_path / "pretrained" / "model.safetensors"

    with federation(tmp_path / "fed") as fed:
        app = fed.make_device("app", POPULATION)

        # A gateway would serve a first model that was published to it, even without a release.
        failed = submit(fed, tmp_path)
        for name in ("first", "second"):
            report(fed.make_device(name, POPULATION, examples=lambda _: (np.ones((2, 3)), [1, 3])), failed, 1)
        with pytest.warns(UserWarning, match=f"2 of the 2 devices.*hansa fleet release {failed[:6]}"):
            fed.connect().job(failed).result(progress=False)
        fed.wait_for_release(failed)
        assert get_run(app) is None

        with pytest.raises(CommandFailed, match="may not"):
            fed.hansa(SUBMITTER, "fleet", "release", model_file, "--plan", plan_file)
        fed.hansa("hub", "fleet", "release", model_file, "--plan", write_plan(tmp_path))
        served = until(app.latest_model, "the app has the file")
        x = np.random.default_rng(1).normal(size=(200, len(FEATURES)))
        labels = [CLASSES[index] for index in served.predict(x).argmax(axis=1)]
        assert labels == list(pretrained.predict(dict(zip(FEATURES, x.T, strict=True))))

        warm, notes = train(fed, inputs={"model": f"file:{model_file}"})
        fed.wait_for_release(warm)
        assert "afresh" not in notes
        assert get_run(app) == warm

        # The hub restarts between the rounds of a run that learns next to nothing.
        worse, notes = train(fed, [1], learner={"name": "mlp", "optimizer": {"name": "sgd", "learning_rate": 0.001}})
        assert f'model = "run:{warm}"' in notes
        fed.machines["hub"].process.kill()
        until(lambda: fed.machines["hub"].kills, "the hub restarts")
        Phones(fed, plan_file).report(worse, 2)
        fed.wait_for_release(worse)
        assert get_run(app) == warm
        for output, _ in (fed.hansa(SUBMITTER, "logs", worse), fed.hansa("hub", "fleet", "release")):
            assert "the served model has device_accuracy" in output
            assert f"hansa fleet release {worse[:6]}" in output

        fed.hansa("hub", "fleet", "release", worse, "--round", "1")
        until(lambda: get_run(app) == worse, "the app has the round's model")
        assert app.latest_model().round == 1
