import json
import pathlib
import tempfile

import numpy as np
import pytest

from tests.support.cli.plan import NETWORK, run
from tests.support.comm.reducers.reducers import place_ranks
from tests.support.harness import Layout, on_ranks
from tfdist.cli.sources.gradients import gradient_bytes, gradient_shapes
from tfdist.cli.sources.network import find_network
from tfdist.cluster.topology import Topology
from tfdist.comm.backends.communicator import create_communicator
from tfdist.comm.backends.p2p import measure


@pytest.fixture
def files(tmp_path):
    (tmp_path / "network.json").write_text(json.dumps(NETWORK))
    (tmp_path / "model.json").write_text(json.dumps([4000, 8_000_000, 400]))
    return tmp_path


def test_a_table(files):
    result = run(
        "plan", files / "model.json", "--network", files / "network.json", "--max-devices", 16
    )
    assert result.exit_code == 0, result.output
    assert "3 gradients, 8 MB" in " ".join(result.output.split())
    assert "across hosts: 100 us, 100 MB/s" in result.output


def test_json_and_a_plot(files):
    argv = [
        "--network",
        files / "network.json",
        "--max-devices",
        64,
        "--json",
        "--plot",
        files / "plan.png",
    ]
    result = run("plan", files / "model.json", *argv, "--save-network", files / "again.json")
    assert result.exit_code == 0, result.output
    report = json.loads(result.output)
    assert list(report["predicted_s"]) == ["2", "4", "8", "16", "32", "64"]
    assert report["gradient_bytes"] == 8_004_400
    assert report["predicted_s"]["64"]["hierarchical"] < report["predicted_s"]["64"]["ring"]
    assert (files / "plan.png").stat().st_size > 5000
    assert json.loads((files / "again.json").read_text())["across"] == NETWORK["across"]


def test_the_cost_of_failures(files):
    argv = [
        "plan",
        files / "model.json",
        "--network",
        files / "network.json",
        "--max-devices",
        64,
        "--mtbf-h",
        1000,
    ]
    text = " ".join(run(*argv).output.split())
    assert "ranks" in text
    assert "16 │ 0.38 │ 35.2 min │ 1 %" in text
    restarts = json.loads(run(*argv, "--json").output)["restarts"]
    assert list(restarts) == ["4", "16", "64"]


def test_sync_policies(files):
    argv = [
        "plan",
        files / "model.json",
        "--network",
        files / "network.json",
        "--max-devices",
        4,
        "--sync",
        "--step-s",
        0.04,
    ]
    text = " ".join(run(*argv, "--spread-s", 0).output.split())
    assert "LocalSGD(8)" in text
    sync_report = json.loads(run(*argv, "--json").output)["sync"]["4"]
    assert (
        sync_report["every step"]["sent_bytes"]
        == 50 * sync_report["DiLoCo(50)"]["sent_bytes"]
        == 2 * 8_004_400 * 3 / 4
    )
    assert sync_report["DiLoCo(50)"]["step_s"] < sync_report["every step"]["step_s"]


@pytest.mark.slow
def test_advice(files):
    argv = [
        "plan",
        files / "model.json",
        "--network",
        files / "network.json",
        "--max-devices",
        4,
        "--advise",
    ]
    text = " ".join(run(*argv, "--step-s", 10).output.split())
    assert "Best: the default settings, 1" in text
    assert "3 ms per exchange is assumed" in text
    assert "Nothing fits into this memory" in " ".join(
        run(*argv, "--memory-gb", 0.001).output.split()
    )
    printed = json.loads(run(*argv, "--step-s", 0.001, "--devices-per-host", 1, "--json").output)
    assert any(remark.startswith("Best: tfdist.distribute(sync=") for remark in printed["said"])
    advice = printed["advice"]
    assert advice["advised"].startswith("sync=tfdist.sync.")
    named = {setting["write"]: setting for setting in advice["settings"]}
    assert named["compression='int8'"]["sent_bytes"] == pytest.approx(8_004_400 / 4, rel=0.01)
    assert named[""]["memory_bytes"] == 4 * 8_004_400


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (
            ["NoModel", "--network", "network.json"],
            "with sizes in bytes. Received: model='NoModel'.",
        ),
        (["resnet5", "--network", "network.json"], "Did you mean ResNet50"),
        (
            ["missing.keras", "--network", "network.json"],
            "There is no such file. Received: model='missing.keras'",
        ),
        (
            ["missing.json", "--network", "network.json"],
            "There is no such file. Received: model='missing.json'",
        ),
        (["network.json", "--network", "network.json"], "). Received: model='network.json'"),
        (["none.json", "--network", "network.json"], "(it is empty). Received: model='none.json'"),
        (["model.json", "--plot", "no/plan.png"], "an existing directory"),
        (["model.json", "--update-s", "0.01"], "Received: options=['--update-s']"),
        (["model.json", "--advise", "--update-s", "1"], "Received: update_s=1.0, step_s=0.1"),
        (["model.txt"], "with sizes in bytes. Received: model='model.txt'."),
        (["model.json", "--hosts", "4"], "--advise. Received: options=['--hosts']"),
        (["broken.keras", "--network", "network.json"], "Keras cannot load this model"),
        (
            ["model.json", "--network", "missing.json"],
            "--save-network writes one. Received: network='missing.json'",
        ),
        (["model.json", "--network", "model.json"], "Received: network=[4000, 8000000, 400]"),
        (["model.json", "--network", "broken.keras"], "). Received: network='broken.keras'"),
        (["model.json", "--devices-per-host", "100000"], "should be less than or equal to 4096"),
    ],
)
def test_errors(files, monkeypatch, argv, message):
    monkeypatch.chdir(files)
    (files / "broken.keras").write_text("no model")
    (files / "none.json").write_text("[]")
    result = run("plan", *argv)
    assert result.exit_code == 2
    assert message in " ".join(result.output.replace("│", " ").split())


def test_a_single_process_reports_its_assumed_network(files):
    result = run("plan", files / "model.json", "--max-devices", 16, "--gbit-per-s", 1)
    assert result.exit_code == 0, result.output
    text = " ".join(result.output.split())
    assert "across hosts: 50 us, 125 MB/s" in text
    assert "No network was measured: 1 Gbit/s between hosts is assumed." in text


def test_layouts_of_pipelines(files):
    import keras

    keras.Sequential([keras.Input((8,)), *(keras.layers.Dense(8) for _ in range(4))]).save(
        files / "model.keras"
    )
    argv = [
        "--network",
        files / "network.json",
        "--pipeline",
        "--batch-size",
        64,
        "--devices-per-host",
        2,
        "--max-devices",
        2,
    ]
    result = run("plan", files / "model.keras", *argv, "--step-s", 8, "--json")
    assert result.exit_code == 0, result.output
    layouts = json.loads(result.output)["layouts"]
    assert [(layout["pipelines"], layout["stages"]) for layout in layouts] == [
        (4, 1),
        (2, 2),
        (1, 4),
    ]
    # By --step-s; this model itself takes milliseconds.
    assert min(layout["step_s"] for layout in layouts) > 1
    text = run("plan", files / "model.keras", *argv).output
    assert "Best: " in text
    assert "predicted ms" not in text  # the all-reduce table was not asked for
    for arguments, message in (
        (["model.json"], "has no layers to run"),
        (["model.keras", "--hosts", 200], "batch_size=64, ranks=400"),
    ):
        result = run("plan", files / arguments[0], *arguments[1:], *argv)
        assert result.exit_code == 2
        assert message in " ".join(result.output.replace("│", "").split())


@pytest.mark.slow
def test_model_names_are_case_insensitive():
    assert gradient_shapes("mobilenet") == gradient_shapes("MobileNet")


def test_the_gradients_of_a_model(tmp_path):
    import keras

    model = keras.Sequential(
        [keras.Input((3,)), keras.layers.Dense(5), keras.layers.BatchNormalization()]
    )
    model.save(tmp_path / "model.keras")
    assert gradient_bytes(gradient_shapes(str(tmp_path / "model.keras"))) == [60, 20, 20, 20]


@pytest.mark.slow
@on_ranks(Layout(2, launcher="mpi"))
def test_the_network_is_measured_and_is_the_same_on_all_ranks():
    communicator = create_communicator()
    network = measure.measure_network(communicator, Topology(("a", "a"), (1, 1)))
    assert network.inside == network.across
    assert 1e-7 < network.inside.latency_s < 0.05
    assert 1e6 < network.inside.bytes_per_s < 1e12
    assert 1e7 < network.add_bytes_per_s < 1e13
    values = np.array(
        [[network.inside.latency_s, network.inside.bytes_per_s, network.add_bytes_per_s]]
    )
    assert (np.diff(communicator.control.all_gather_array(values), axis=0) == 0).all()


def test_a_saved_network_keeps_its_remark_unless_the_bandwidth_is_overridden(files):
    argv = ["plan", files / "model.json", "--max-devices", 4]
    run(*argv, "--save-network", files / "ours.json")
    assert (
        "10 Gbit/s between hosts is assumed" in run(*argv, "--network", files / "ours.json").output
    )
    text = run(*argv, "--network", files / "ours.json", "--gbit-per-s", 0.1).output
    assert "12 MB/s" in text
    assert "is assumed" not in text


@pytest.mark.slow
def test_settings_that_exceed_the_memory_are_listed(files):
    argv = [
        "plan",
        files / "model.json",
        "--network",
        files / "network.json",
        "--max-devices",
        4,
        "--advise",
    ]
    text = " ".join(
        run(*argv, "--devices-per-host", 1, "--step-s", 0.01, "--memory-gb", 0.035).output.split()
    )
    assert (
        "Too large for 0.035 GB per host: compression='int8', sync=tfdist.sync.LocalSGD(8)" in text
    )
    assert "PowerSGD is left out" in text


@pytest.mark.parametrize(("name", "number"), [("model.json", "4000"), ("network.json", "0.0001")])
def test_encodings_and_wrong_numbers(files, name, number):
    argv = [
        "plan",
        files / "model.json",
        "--network",
        files / "network.json",
        "--max-devices",
        2,
        "--json",
    ]
    text = (files / name).read_text()
    clean = json.loads(run(*argv).output)
    for encoding in ("utf-8-sig", "utf-16"):
        (files / name).write_text(text, encoding)
        assert json.loads(run(*argv).output) == clean
    for wrong in ("NaN", "Infinity", "-4"):
        (files / name).write_text(text.replace(number, wrong))
        assert run(*argv).exit_code == 2


@pytest.mark.parametrize(
    "wrong", [-1, "1", float("nan"), True, 10**400], ids=lambda value: repr(value)[:5]
)
def test_a_wrong_overhead_in_a_saved_network(files, wrong):
    (files / "network.json").write_text(json.dumps({**NETWORK, "exchange_s": wrong}))
    result = run("plan", files / "model.json", "--network", files / "network.json")
    assert result.exit_code == 2
    assert "exchange_s" in result.output


@on_ranks(Layout(2, launcher="mpi"))
def test_a_job_times_the_codecs_and_saves_its_overhead():
    import keras

    is_first = create_communicator().control.rank == 0
    with tempfile.TemporaryDirectory() as folder:
        model = pathlib.Path(folder, "model.keras")
        saved = pathlib.Path(folder, "ours.json")
        argv = [
            "plan",
            model,
            "--advise",
            "--max-devices",
            2,
            "--step-s",
            0.002,
            "--gbit-per-s",
            0.001,
            "--slots",
            1,
        ]
        model.write_text("no model")
        assert run(*argv).exit_code == (2 if is_first else 0)  # and no rank is left waiting
        keras.Sequential([keras.Input((128,)), keras.layers.Dense(256)]).save(model)
        result = run(*argv, "--save-network", saved, "--json")
        assert result.exit_code == 0, result.exception
        if is_first:
            advice = json.loads(result.stdout)["advice"]
            assert list(advice["compressions"]) == [
                "none",
                "bf16",
                "fp16",
                "int8",
                "powersgd",
                "dgc",
            ]
            assert advice["job"]["exchange_s"] == json.loads(saved.read_text())["exchange_s"]
            text = run(*argv, "--network", saved, "--devices-per-host", 1).output
            assert "per exchange was measured" in text
            assert "model.compile(optimizer=tfdist.optimizers.DGC(flush_momentum=True))" in text
            assert "…" not in text


def test_a_latency_above_the_time_of_a_long_message_does_not_make_the_link_infinitely_fast(
    monkeypatch,
):
    times_s = iter([0.006, 0.004])
    monkeypatch.setattr(measure, "_exchange", lambda *_: None)
    monkeypatch.setattr(measure, "_slowest_s", lambda *_: next(times_s))
    assert measure._measure_link(None, None, []).bytes_per_s == pytest.approx(2**22 / 0.004)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_given_bandwidth_overrides_the_measured_one():
    with pytest.MonkeyPatch.context() as monkeypatch:
        place_ranks(monkeypatch, per_host=1)
        estimate = find_network(gbit_per_s=0.008)
    assert not estimate.remark  # Nothing is assumed between two hosts.
    assert estimate.network.across.bytes_per_s == pytest.approx(1e6)


@pytest.mark.slow
def test_advice_counts_the_update(files):
    def advice(*options):
        argv = ["plan", files / "model.json", "--network", files / "network.json", "--advise"]
        result = run(*argv, "--max-devices", 2, "--devices-per-host", 1, "--json", *options)
        return json.loads(result.stdout)["advice"]

    assert advice("--step-s", 10, "--update-s", 5)["advised"] == "shard_optimizer=True"
    assert advice("--step-s", 10)["job"]["update_s"] > 0
    # This step was timed on a faster device than the update.
    assert advice("--step-s", 0.0001)["job"]["update_s"] == 0
