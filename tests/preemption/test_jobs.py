"""Exit codes and messages of whole jobs in which a rank is preempted, stalls or fails."""

import importlib.metadata
import re

import pytest

from tests.support.preemption.jobs import run_job

ELASTIC = ["tensorflow -np 2 --min-np 1", "mpirun -np 2 --min-np 1"]
SIGNALLED = """
model = create()
preempt = at(2, {ranks}, lambda: signal.raise_signal(signal.SIGTERM))
fit(model, CheckpointAndResume("saved"), preempt)
print("finished with", strategy.size, int(model.optimizer.iterations))
"""
HOOKED = """
is_due = []
def hook(values):
    if is_due:
        time.sleep(0.5)  # until the barrier is over
        {action}
    return values
@tf.custom_gradient
def hooked(values):
    def gradient(slope):
        return tf.ensure_shape(tf.numpy_function(hook, [slope], tf.float32), slope.shape)
    return values, gradient
class HookedPenalty(keras.regularizers.Regularizer):
    def __call__(self, kernel):
        return tf.reduce_mean(hooked(kernel))
def create_hooked(*widths):
    first = keras.layers.Dense(widths[0], kernel_regularizer=HookedPenalty())
    return create(first, *map(keras.layers.Dense, widths[1:]))
def fail():
    pathlib.Path("failed").touch()
    raise ValueError("boom")
def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.1)
"""
IN_STEP = f"""{HOOKED}
model = create_hooked(4096)
try:
    fit(model, at(3, [1], lambda: is_due.append(True)))
except Exception:
    time.sleep(600)
"""
STALLS = {
    "stopped": (
        "fit(create(), at(3, [1], lambda: os.kill(os.getpid(), signal.SIGSTOP)))",
        "does not answer",
    ),
    "step": (IN_STEP.format(action="time.sleep(600)"), "is in hook"),
    "input": (
        """
def batches():
    yield from [(x + rank, x[:, :1])] * 6
    time.sleep(600 * rank)
    yield x, x[:, :1]
# Rank 0 alone would read a plain generator.
specs = tf.TensorSpec([None, 3]), tf.TensorSpec([None, 1])
own = lambda context: tf.data.Dataset.from_generator(batches, output_signature=specs)
create().fit(strategy.distribute_datasets_from_function(own), shuffle=False, verbose=0)
""",
        "is in batches",
    ),
}


@pytest.fixture(autouse=True)
def _elastic_needs_keras_3(options):
    if "--min-np" in options and importlib.metadata.version("keras") < "3":
        pytest.skip("elastic training needs Keras 3")


@pytest.mark.slow(except_for=["mpirun -np 2 --min-np 1-ranks3"])
@pytest.mark.parametrize(
    ("options", "ranks"),
    [
        ("horovodrun -np 2", [1]),
        ("tensorflow -np 2 --min-np 2", [0]),
        *((launcher, [0, 1]) for launcher in ELASTIC),
    ],
)
def test_a_preempted_job_saves_and_exits_with_75(tmp_path, options, ranks):
    code, output = run_job(tmp_path, options, SIGNALLED.format(ranks=ranks))
    assert code == 75, output
    assert "Preempted" in output, output
    assert "Traceback" not in output, output
    assert "Lost" not in output, output
    assert list((tmp_path / "saved").iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        "tensorflow -np 3 --min-np 2",
        pytest.param("mpirun -np 3 --min-np 2", marks=pytest.mark.slow),
    ],
)
def test_an_elastic_job_continues_without_a_preempted_rank(tmp_path, options):
    code, output = run_job(tmp_path, options, SIGNALLED.format(ranks=[0]))
    assert code == 0, output
    assert "Rank 0 is preempted" in output, output
    assert "finished with 2 8" in output, output


@pytest.mark.slow
@pytest.mark.parametrize("options", ELASTIC)
def test_a_chief_that_is_killed_while_saving_is_no_success(tmp_path, options):
    code, output = run_job(
        tmp_path,
        options,
        "fit(create())\nif not rank: time.sleep(1); os.kill(os.getpid(), signal.SIGKILL)",
    )
    assert code == 70, output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "stall"),
    [
        ("mpirun", "stopped"),
        ("mpirun", "step"),
        ("horovodrun", "step"),
        ("horovodrun", "stopped"),
        ("tensorflow", "input"),
    ],
)
def test_a_stalled_rank_is_named_and_ends_the_job(tmp_path, options, stall):
    script, what = STALLS[stall]
    code, output = run_job(tmp_path, f"{options} -np 2 --stall-timeout 8 --grace-period 1", script)
    assert code, output
    assert re.search(rf"has waited 8 s for rank 1 \({what}[^)]*\); aborting", output), output


@pytest.mark.slow
@pytest.mark.parametrize("options", ["horovodrun -np 2"])
def test_an_error_that_is_caught_within_a_collective_of_a_library_ends_the_job(tmp_path, options):
    notes_exit = (
        "os._exit = lambda code, end=os._exit: pathlib.Path(f'ended {rank}').touch() or end(code)"
    )
    code, output = run_job(tmp_path, options, notes_exit + IN_STEP.format(action="fail()"))
    assert code, output
    assert re.search(r"Rank 1 failed \(InvalidArgumentError.*boom", output), output
    assert (tmp_path / "ended 0").stat().st_mtime - (tmp_path / "failed").stat().st_mtime < 5


@pytest.mark.slow
@pytest.mark.parametrize("options", ["mpirun -np 2", "tensorflow -np 2"])
def test_an_error_within_a_step_is_raised_on_the_others_while_its_rank_still_writes(
    tmp_path, options
):
    script = """
from tfdist.pipeline import PipelineModel
class Hooked(keras.layers.Dense):
    def call(self, inputs):
        return hooked(super().call(inputs))
# One small message, buckets in the background, and a pipeline.
for number, widths in enumerate([(4,), (600, 600, 600), ()]):
    tf.distribute.experimental_set_strategy(None)
    with tfdist.HierarchicalStrategy(pipelined=False if widths else 2, fusion_bytes=2**20).scope():
        model = create_hooked(*widths) if widths else create(keras.layers.Dense(4), Hooked(4))
        if not widths:
            model = PipelineModel(model, schedule="gpipe", microbatches=1, balance=[1, 2])
        model.compile("sgd", "mse")
    writer = keras.callbacks.Callback()
    writer.on_fit_exit = lambda: rank and wait_for(f"raised {number}")
    try:
        fit(model, writer, at(3, [1], lambda: is_due.append(True)))
    except tf.errors.InvalidArgumentError if rank else tfdist.RankMismatchError as error:
        print("raised", "boom" in str(error), time.time() - os.path.getmtime("failed") < 5, error)
    pathlib.Path(f"raised {number}").touch()
    is_due.clear()
    try:
        fit(model)
    except tfdist.RankMismatchError as error:
        print("refused", "boom" in str(error))
"""
    code, output = run_job(tmp_path, options, HOOKED.format(action="fail()") + script)
    assert code == 0, output
    assert output.count("raised True True") == output.count("refused True") == 3, output


@pytest.mark.slow
@pytest.mark.parametrize("options", ["mpirun -np 5 --min-np 2 --drop-slow-s 60"])
def test_elastic_mpi_continues_without_ranks_that_catch_an_error_stop_or_die_within_a_step(
    tmp_path, options
):
    script = """
def stop():
    pathlib.Path("stopped").write_text(str(os.getpid()))
    os.kill(os.getpid(), signal.SIGSTOP)
actions = {1: fail, 2: stop, 3: lambda: os.kill(os.getpid(), signal.SIGKILL)}
model, mesh = create_hooked(600, 600, 600), strategy.extended.group._backend.members.mesh
assert mesh.drop_slow_s == 60
start = model.get_weights()
hurry = at(3, range(5), lambda: setattr(mesh, "drop_slow_s", 2.5))  # after tracing
def train(*callbacks):
    model.set_weights(start)
    model.fit(x, x[:, :1], batch_size=12, shuffle=False, verbose=0, callbacks=list(callbacks))
    return np.concatenate([each.ravel() for each in model.get_weights()])
try:
    found = train(hurry, at(2 * rank, actions, lambda: is_due.append(True)))
except tf.errors.InvalidArgumentError:
    wait_for("finished")
else:
    mesh.drop_slow_s = 60
    if rank == 0:
        os.kill(int(pathlib.Path("stopped").read_text()), signal.SIGCONT)
    print(f"finished with {strategy.size} {np.abs(train() - found).max() < 1e-6}")
    pathlib.Path("finished").touch()
"""
    code, output = run_job(tmp_path, options, HOOKED.format(action="actions[rank]()") + script)
    assert code == 0, output
    assert output.count("finished with 2 True") == 2, output
    assert re.search(
        r"(?s)Lost rank 1.*Evicting stragglers after 2.5 s: rank 2.*Lost rank 3", output
    ), output


@pytest.mark.slow
@pytest.mark.parametrize("options", ["mpirun -np 2", *ELASTIC])
def test_an_error_that_is_caught_does_not_keep_the_others_waiting(tmp_path, options):
    script = """
model, released = create(), pathlib.Path("released")
try:
    fit(model, at(2, [0, 1], lambda: time.sleep(3 * rank) or 1 / 0))
except ZeroDivisionError:
    fit(model)
print("alike", strategy.size)
times = []
try:
    fit(model, at(2, [0, 1], lambda: times.append(time.time()) or 1 / (1 - rank)))
except ZeroDivisionError:
    while not released.exists():
        time.sleep(0.1)
except tfdist.RankMismatchError as error:
    print(error)
print("in time", time.time() - times[0] < 5)
released.touch()
"""
    code, output = run_job(tmp_path, options, script)
    assert code == 0, output
    assert "alike 2" in output, output
    assert "in time True" in output, output
    assert ("Lost rank 1" if "--min-np" in options else "rank 1 left (ZeroDivisionError") in output


@pytest.mark.slow
@pytest.mark.parametrize(("options", "ranks"), [(ELASTIC[1], [1]), (ELASTIC[1], [0, 1])])
def test_elastic_mpi_survives_an_exception_unless_all_ranks_raise(tmp_path, options, ranks):
    code, output = run_job(
        tmp_path, options, f"fit(create(), at(2, {ranks}, lambda: 1 / 0))", timeout_s=40
    )
    assert (code == 0 and "Lost rank 1" in output) if ranks == [1] else code, output
