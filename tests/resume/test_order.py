"""A run that resumes within an epoch trains on each sample once, or is refused with a remedy.

Each weight of the model counts how often its sample was trained on.
"""

import importlib.util
import os
import pathlib
import sys

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.callbacks.checkpoint_and_resume import Stop
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks, run_on_ranks
from tfdist._compat.inputs import py_dataset_class
from tfdist._compat.keras_version import KERAS_3
from tfdist.callbacks import CheckpointAndResume
from tfdist.errors import CheckpointError

SAMPLES = 48
IDS = np.arange(SAMPLES)[:, None]
TARGETS = 100.0 + IDS.astype("float32")


def train(strategy, folder, data, *, stop=None, epochs=3, others=(), **options):
    with strategy.scope():
        table = keras.layers.Embedding(SAMPLES, 1, embeddings_initializer="zeros")
        model = keras.Sequential([keras.Input((1,), dtype="int32"), table, keras.layers.Flatten()])
        model.compile(keras.optimizers.SGD(1.0), keras.losses.MeanAbsoluteError(reduction="sum"))
    checkpoint = CheckpointAndResume(folder, every_steps=1, **options)
    callbacks = [checkpoint, *others, *([Stop(*stop)] if stop else [])]
    try:
        model.fit(**{"shuffle": False} | data, epochs=epochs, verbose=0, callbacks=callbacks)
    except InterruptedError:
        return None
    return np.rint(model.get_weights()[0]).ravel().tolist()


def batches(permute, passes=10**9):
    for _ in range(passes):
        for rows in permute(SAMPLES).reshape(6, 8):
            yield IDS[rows], TARGETS[rows]


def generator(permute=np.random.permutation):
    return {"x": batches(permute), "steps_per_epoch": 6}


def from_generator():
    specs = tf.TensorSpec([8, 1], tf.int64), tf.TensorSpec([8, 1], tf.float32)
    dataset = tf.data.Dataset.from_generator(
        lambda: batches(np.random.permutation, 1), output_signature=specs
    )
    return {"x": dataset.apply(tf.data.experimental.assert_cardinality(6))}


def py_dataset(permute=np.random.permutation):
    class Shuffling(py_dataset_class()):
        def __init__(self):
            super().__init__()
            self.on_epoch_end()

        def __len__(self):
            return 6

        def __getitem__(self, index):
            rows = self.rows[8 * index : 8 * (index + 1)]
            return IDS[rows], TARGETS[rows]

        def on_epoch_end(self):
            self.rows = permute(SAMPLES)

    return {"x": Shuffling()}


def arrays(size=8):
    return {"x": IDS, "y": TARGETS, "batch_size": size, "shuffle": True}


def shuffled(seed=None):
    return {"x": tf.data.Dataset.from_tensor_slices((IDS, TARGETS)).shuffle(SAMPLES, seed).batch(8)}


def random_split():
    rows = np.random.permutation(SAMPLES)[:32]
    return {"x": IDS[rows], "y": TARGETS[rows], "batch_size": 8}


def check_seeded_python_input(strategy, folder):
    for make in (generator, from_generator, py_dataset):
        for stop in ((1, 0), (1, 4), (2, 3), None):
            keras.utils.set_random_seed(0)
            counts = train(strategy, f"{folder}/{make.__name__}", make(), stop=stop)
        assert counts == [3] * SAMPLES, make.__name__


def check_unseeded_python_input(strategy, folder):
    for make in (generator, py_dataset):
        path = f"{folder}/own {make.__name__}"
        train(strategy, path, make(np.random.default_rng(1).permutation), stop=(1, 4))
        with pytest.raises(CheckpointError, match="last batch that it had read is another"):
            train(strategy, path, make(np.random.default_rng(2).permutation))
        assert train(strategy, path, make(np.random.default_rng(1).permutation)) == [3] * SAMPLES


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 reads batches within its step's graph")
@on_ranks(Layout(1, 1), Layout(2, 1, "mpi"))
def test_python_input_resumes_in_its_order_or_is_refused():
    strategy = tfdist.HierarchicalStrategy()
    check_seeded_python_input(strategy, "run")
    check_unseeded_python_input(strategy, "run")


UNSEEDED = {"arrays": arrays, "shuffled": shuffled, "split": random_split, "generator": generator}


def unseeded_job():
    """One start of an unseeded script; the test passes its arguments in the environment."""
    os.chdir(os.environ["FOLDER"])
    sys.argv = ["train.py"]
    np.random.set_bit_generator(np.random.MT19937())  # ranks are forks of one process
    strategy = tfdist.HierarchicalStrategy()
    run = strategy.run_folder("runs") if os.environ["START"].endswith("run folder") else "."
    data = {name: make() for name, make in UNSEEDED.items() if KERAS_3 or name != "generator"}
    for name in data:
        folder = f"{run}/{name}"
        if os.environ["START"].startswith("first"):
            train(strategy, folder, data[name], stop=(1, 3))
        elif os.environ["START"] == "other seeds" and name != "arrays":
            with pytest.raises(CheckpointError, match=f"TFDIST_SEEDS_FROM={name} in its env"):
                train(strategy, folder, data[name])
        elif name != "arrays" or os.environ["START"] != "same seeds":  # that one has finished
            counts = train(strategy, folder, data[name])
            assert sorted(counts)[16:] == [3] * 32, name
            assert sorted(counts)[:16] == [0 if name == "split" else 3] * 16, name


def start(folder, ranks, name, **environ):
    layout = Layout(ranks, 1, "mpi" if ranks > 1 else "none")
    run_on_ranks(unseeded_job, layout, 240, {"FOLDER": str(folder), "START": name, **environ})


@pytest.mark.slow
@pytest.mark.every_stack
@pytest.mark.parametrize(("first", "later"), [(1, 1), (2, 3)])
def test_the_error_of_an_unseeded_restart_shows_how_to_resume(first, later, tmp_path):
    start(tmp_path, first, "first", TFDIST_SEEDS_FROM="split")  # there is no checkpoint yet
    start(tmp_path, later, "other seeds")
    start(tmp_path, later, "same seeds", TFDIST_SEEDS_FROM="split")


@pytest.mark.slow
@pytest.mark.parametrize(("first", "later"), [(1, 1), (2, 2)])
def test_a_run_folder_gives_its_restart_the_same_seeds(first, later, tmp_path):
    start(tmp_path, first, "first, run folder")
    start(tmp_path, later, "run folder")
    assert len(list((tmp_path / "runs").iterdir())) == 1


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_an_epoch_is_repeated_if_its_order_depends_on_the_ranks():
    split = tfdist.HierarchicalStrategy(shard_input=True)
    plain = tfdist.HierarchicalStrategy()
    train(split, "run", shuffled(1), stop=(1, 5))
    split.barrier()
    names = sorted(file.name for file in pathlib.Path("run").iterdir())
    assert (len(names), "epoch-000001.tfdist" in names) == (3, True)
    assert train(plain, "run", shuffled(1)) == [3] * SAMPLES

    train(split, "first epoch", shuffled(1), stop=(0, 3))
    with pytest.raises(CheckpointError, match="`shard_input` or its number of ranks has changed"):
        train(plain, "first epoch", shuffled(1))
    assert sum(train(plain, "first epoch", shuffled(1), allow_changes=True)) == 3 * SAMPLES


@pytest.mark.slow
def test_an_epoch_is_repeated_with_another_batch_size(tmp_path):
    strategy = tfdist.HierarchicalStrategy()
    train(strategy, tmp_path, arrays(8), stop=(1, 1))
    assert train(strategy, tmp_path, arrays(12)) == [3] * SAMPLES


@pytest.mark.slow
@pytest.mark.parametrize(("looks", "steps"), [((0, 1), None), ((1, 0), 6)], ids=str)
def test_an_epoch_is_repeated_if_the_script_has_iterated_its_data_otherwise(looks, steps, tmp_path):
    strategy = tfdist.HierarchicalStrategy()
    for count, stop in zip(looks, ((1, 3), None), strict=True):
        data = shuffled(1) | {"steps_per_epoch": steps}
        for _ in range(count):
            next(iter(data["x"]))
        counts = train(strategy, tmp_path, data, stop=stop, keep=9)
    assert counts == [3] * SAMPLES


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_retry_on_the_same_shuffled_dataset_goes_back_or_is_refused():
    strategy = tfdist.HierarchicalStrategy()
    data = shuffled(1)
    train(strategy, "kept", data, stop=(1, 3), keep=9)
    assert train(strategy, "kept", data) == [3] * SAMPLES

    train(strategy, "deleted", data, stop=(1, 3))
    with pytest.raises(CheckpointError, match="more or less often"):
        train(strategy, "deleted", data)


def restart_with_another_initial_epoch(folder, make_data, *, keep, steps=None):
    """Returns the counts after a restart whose `initial_epoch` is the interrupted epoch."""
    strategy = tfdist.HierarchicalStrategy()
    for initial_epoch, stop in ((0, (2, 3)), (2, None)):
        keras.utils.set_random_seed(1)
        data = make_data() | {"initial_epoch": initial_epoch, "steps_per_epoch": steps}
        counts = train(strategy, folder, data, stop=stop, keep=keep)
    return counts


@pytest.mark.slow
@pytest.mark.every_stack(only=["shuffled-None", "arrays-6"])
@pytest.mark.parametrize("steps", [None, 6])
@pytest.mark.parametrize("kind", ["shuffled", "arrays"])
def test_a_restart_with_another_initial_epoch_trains_on_each_sample_once(kind, steps, tmp_path):
    make_data = arrays if kind == "arrays" else lambda: shuffled(1)
    # Only arrays on Keras 2 need the checkpoint from the start of the epoch.
    keep = 9 if kind == "arrays" and not KERAS_3 else 1
    counts = restart_with_another_initial_epoch(tmp_path, make_data, keep=keep, steps=steps)
    assert counts == [3] * SAMPLES


REPLAYED = {
    "cache": lambda samples: samples.cache().batch(8),
    "repeat": lambda samples: samples.repeat(2).batch(8),
    "shuffle": lambda samples: samples.batch(8).shuffle(6, 2),
}


@pytest.mark.slow
@pytest.mark.every_stack(only=["cache"])
@pytest.mark.parametrize("name", REPLAYED)
def test_a_shuffle_that_needs_a_replay_goes_back_for_another_initial_epoch(name, tmp_path):
    def make_data():
        samples = tf.data.Dataset.from_tensor_slices((IDS, TARGETS)).shuffle(SAMPLES, 1)
        return {"x": REPLAYED[name](samples)}

    counts = restart_with_another_initial_epoch(tmp_path, make_data, keep=9)
    assert counts == [6 if name == "repeat" else 3] * SAMPLES


@pytest.mark.slow
@pytest.mark.parametrize("name", REPLAYED)
def test_a_shuffle_after_a_fixed_one_resumes_with_another_initial_epoch(name, tmp_path):
    def make_data():
        samples = tf.data.Dataset.from_tensor_slices((IDS, TARGETS))
        fixed = samples.shuffle(SAMPLES, 7, reshuffle_each_iteration=False)
        batches = REPLAYED[name](fixed)
        return {"x": batches if name == "shuffle" else batches.shuffle(12, 1)}

    counts = restart_with_another_initial_epoch(tmp_path, make_data, keep=1)
    assert counts == [6 if name == "repeat" else 3] * SAMPLES


@pytest.mark.slow
@pytest.mark.parametrize("combine", ["zip", "sample"])
def test_parallel_shuffles_resume_with_another_initial_epoch(combine, tmp_path):
    def make_data():
        samples = tf.data.Dataset.from_tensor_slices((IDS, TARGETS))
        halves = [samples.shard(2, index).shuffle(SAMPLES, index + 1) for index in range(2)]
        if combine == "zip":
            pairs = tf.data.Dataset.zip(tuple(half.batch(4) for half in halves))
            dataset = pairs.map(lambda a, b: tuple(tf.concat([a[n], b[n]], 0) for n in range(2)))
        else:
            mixed = tf.data.Dataset.sample_from_datasets(halves, seed=3).batch(8)
            dataset = mixed.apply(tf.data.experimental.assert_cardinality(6))
        return {"x": dataset}

    assert restart_with_another_initial_epoch(tmp_path, make_data, keep=1) == [3] * SAMPLES


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_per_rank_shuffles_of_different_lengths_resume():
    strategy = tfdist.HierarchicalStrategy()
    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
    rows = np.split(np.arange(SAMPLES), [28])[strategy.rank]  # 7 and 5 batches

    def script(folder, stop):
        samples = tf.data.Dataset.from_tensor_slices((IDS[rows], TARGETS[rows]))
        dataset = samples.shuffle(SAMPLES, 1).batch(4).with_options(options)
        return train(strategy, folder, {"x": dataset, "steps_per_epoch": 5}, stop=stop, epochs=1)

    script("parts", (0, 3))
    assert script("parts", None) == script("whole", None)


@pytest.mark.slow
@pytest.mark.every_stack
@pytest.mark.skipif(KERAS_3, reason="only Keras 2 counts a Sequence's epochs from `initial_epoch`")
@pytest.mark.parametrize("steps", [None, 6])
def test_a_sequence_goes_back_for_another_initial_epoch(steps, tmp_path):
    counts = restart_with_another_initial_epoch(tmp_path, py_dataset, keep=9, steps=steps)
    assert counts == [3] * SAMPLES


@pytest.mark.slow
def test_a_pass_over_several_epochs_does_not_go_back_in_vain(tmp_path, caplog):
    caplog.set_level("INFO", "tfdist")
    strategy = tfdist.HierarchicalStrategy()
    data = {"x": shuffled(1)["x"].repeat(), "steps_per_epoch": 4}
    train(strategy, tmp_path, data, stop=(1, 3), keep=9)
    assert sum(train(strategy, tmp_path, data)) == 3 * 4 * 8
    assert "An earlier checkpoint is used" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("is_endless", [False, True], ids=["finite", "endless"])
def test_a_later_phase_resumes_on_the_dataset_of_the_first(is_endless, tmp_path):
    strategy = tfdist.HierarchicalStrategy()

    def script(folder, stop):
        data = shuffled(1) | {"validation_data": (IDS, TARGETS)}
        if is_endless:
            data |= {"x": data["x"].repeat(), "steps_per_epoch": 6}
        next(iter(data["x"]))
        stopping = keras.callbacks.EarlyStopping("loss", mode="max")
        train(strategy, folder / "first", data, epochs=5, others=[stopping])
        return train(strategy, folder / "second", data, stop=stop)

    script(tmp_path, (1, 4))
    counts = script(tmp_path, None)
    assert sum(counts) == 3 * SAMPLES
    # An endless shuffle's order also depends on how far the first phase has read ahead.
    assert is_endless or counts == [3] * SAMPLES


@pytest.mark.slow
def test_an_epoch_is_repeated_if_keras_alone_shuffles(tmp_path):
    strategy = tf.distribute.get_strategy()
    train(strategy, tmp_path, shuffled(1), stop=(1, 4))
    assert train(strategy, tmp_path, shuffled(1)) == [3] * SAMPLES


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 reads whole epochs to get there")
def test_an_endless_seeded_shuffle_resumes_without_our_strategy(tmp_path):
    for stop in ((1, 4), None):
        data = {"x": shuffled(1)["x"].repeat(), "steps_per_epoch": 6}
        counts = train(tf.distribute.get_strategy(), tmp_path, data, stop=stop)
    assert counts == [3] * SAMPLES


def seeded_job():
    os.chdir(os.environ["FOLDER"])
    sys.argv = ["train.py"]
    seed = int(os.environ["SEED"])

    def draws():
        return np.random.random(), list(tf.data.Dataset.range(9).shuffle(9).as_numpy_iterator())

    keras.utils.set_random_seed(seed)
    tfdist.distribute().run_folder()
    actual = draws()
    keras.utils.set_random_seed(seed)
    assert actual == draws()


@pytest.mark.slow
def test_a_run_folder_leaves_a_script_its_own_seed(tmp_path):
    for seed in "01":
        run_on_ranks(seeded_job, Layout(), 240, {"FOLDER": str(tmp_path), "SEED": seed})


def own_samples(strategy, seed=1, size=4):
    samples = tf.data.Dataset.from_tensor_slices((IDS, TARGETS))
    return samples.shard(strategy.size, strategy.rank).shuffle(SAMPLES, seed).batch(size)


def by_policy(strategy, **arguments):
    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
    return {"x": own_samples(strategy, **arguments).with_options(options)}


def by_function(strategy, **arguments):
    dataset = own_samples(strategy, **arguments)
    return {"x": strategy.distribute_datasets_from_function(lambda context: dataset)}


def per_rank_job():
    os.chdir(os.environ["FOLDER"])
    keras.utils.set_random_seed(0)
    strategy = tfdist.HierarchicalStrategy()
    if strategy.size == 1:
        assert train(strategy, "other ranks", by_policy(strategy)) == [3] * SAMPLES
        return
    train(strategy, "other ranks", by_policy(strategy), stop=(1, 5))

    train(strategy, "run", by_function(strategy), stop=(0, 3))
    with refused(CheckpointError, difference="the seeds of `shuffle` differ"):
        train(strategy, "run", by_function(strategy, seed=1 + strategy.rank))
    with pytest.raises(CheckpointError, match="the batch size has changed"):
        train(strategy, "run", by_function(strategy, size=6))
    assert train(strategy, "run", by_function(strategy)) == [3] * SAMPLES


@pytest.mark.slow
def test_per_rank_data_resumes_in_its_order_or_goes_back(tmp_path):
    for layout in (Layout(2, 1, "mpi"), Layout()):
        run_on_ranks(per_rank_job, layout, 240, {"FOLDER": str(tmp_path)})


class Sampler:
    def __init__(self, permute):
        self.permute = permute

    def __len__(self):
        return SAMPLES

    def __iter__(self):
        return iter(self.permute(SAMPLES).tolist())


def loader(seed=None, *, shows_generator=False, **options):
    from torch.utils.data import DataLoader

    if seed is not None:
        random = np.random.default_rng(seed)
        options["sampler"] = Sampler(random.permutation)
        options["sampler"].random = random if shows_generator else None
    return {"x": DataLoader(list(zip(IDS, TARGETS, strict=True)), 8, **options)}


needs_torch = pytest.mark.skipif(
    not KERAS_3 or not importlib.util.find_spec("torch"),
    reason="needs torch, and Keras 3, which takes its DataLoader",
)


@pytest.mark.slow
@needs_torch
def test_a_torch_sampler_resumes_in_its_order_or_goes_back(tmp_path):
    strategy = tfdist.HierarchicalStrategy()
    train(strategy, tmp_path, loader(1), stop=(0, 4))
    with refused(CheckpointError, difference=...):
        train(strategy, tmp_path, loader(2))
    for stop in ((1, 4), None):
        counts = train(strategy, tmp_path, loader(1, shows_generator=True), stop=stop)
    assert counts == [3] * SAMPLES


@pytest.mark.slow
@needs_torch
@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
@pytest.mark.filterwarnings("ignore:This DataLoader will create:UserWarning")
def test_a_torch_loader_in_any_order_does_not_resume_within_a_pass(tmp_path):
    strategy = tfdist.HierarchicalStrategy()
    train(strategy, tmp_path, loader(), stop=(0, 4))
    with pytest.raises(CheckpointError, match="in_order=False"):
        train(strategy, tmp_path, loader(num_workers=2, in_order=False))


@pytest.mark.slow
def test_an_epoch_is_repeated_if_a_callback_has_reshuffled_its_data(tmp_path):
    strategy = tfdist.HierarchicalStrategy()
    for stop in ((0, 3), (1, 5), None):
        samples = tf.data.Dataset.from_tensor_slices((IDS, TARGETS))
        data = samples.shuffle(SAMPLES, 1).shuffle(8, 2).batch(8)
        look = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_, data=data: next(iter(data)))
        counts = train(strategy, tmp_path, {"x": data}, stop=stop, others=[look])
    assert counts == [3] * SAMPLES


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_an_order_that_one_rank_has_lost_is_refused_on_all():
    strategy = tfdist.HierarchicalStrategy()

    def start(*, looks, stop=None):
        samples = tf.data.Dataset.from_tensor_slices((IDS, TARGETS))
        data = samples.shuffle(SAMPLES, 1).shuffle(8, 2).batch(8)
        look = keras.callbacks.LambdaCallback(on_epoch_begin=lambda *_: looks and next(iter(data)))
        train(strategy, "run", {"x": data}, stop=stop, others=[look])

    start(looks=False, stop=(0, 3))
    with refused(CheckpointError, epoch=0, batches_read=3):
        start(looks=strategy.rank == 1)
