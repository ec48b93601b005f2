"""Runs the example notebook in a real Jupyter kernel."""

import contextlib
import json
import sys

import pytest

from tests.support.harness import launch_environ, ROOT

SMALLER = {
    "BATCH_SIZE = 512": "BATCH_SIZE = 8",
    "STEPS = 20": "STEPS = 2",
    "WIDTH = 64": "WIDTH = 2",
    "selftest -np 2": "selftest -np 2 --only plain",
}
ENDLESS_FIT = """
started = keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, _: epoch or print("INTERRUPT"))
many = tf.data.Dataset.from_tensor_slices((images, labels)).batch(BATCH_SIZE).repeat(20)
model.fit(many, epochs=10**6, callbacks=[started], verbose=0, shuffle=False)
"""


@contextlib.contextmanager
def kernel(folder):
    """Yields a function that runs a cell. It interrupts one that prints "INTERRUPT"."""
    jupyter = pytest.importorskip("jupyter_client")
    manager = jupyter.KernelManager(transport="ipc", ip=str(folder / "kernel"))
    manager.kernel_spec.argv[0] = sys.executable
    manager.start_kernel(cwd=folder, env=launch_environ(folder) | {"IPYTHONDIR": str(folder)})
    client = manager.blocking_client()
    client.start_channels()

    def run(cell, error=None):
        texts = []

        def collect(message):
            texts.append(message["content"].get("text", ""))
            if "INTERRUPT" in texts[-1]:
                manager.interrupt_kernel()

        reply = client.execute_interactive(
            cell, output_hook=collect, timeout=280, stop_on_error=False, allow_stdin=False
        )["content"]
        assert reply.get("ename") == error, "\n".join([*texts, *reply.get("traceback", [])])
        return "".join(texts)

    try:
        client.wait_for_ready(120)
        yield run
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


def code_cells():
    text = (ROOT / "examples/two_gpus.ipynb").read_text()
    for original, smaller in SMALLER.items():
        assert original in text
        text = text.replace(original, smaller)
    cells = json.loads(text)["cells"]
    return ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"]


def check_notebook(run):
    """Runs the cells twice, with an interrupted `fit` in between, and then the self-test."""
    *cells, selftest = code_cells()
    assert "2 devices: " in "".join(map(run, cells))
    run(ENDLESS_FIT, error="KeyboardInterrupt")
    assert "train_step: direct" in run(cells[3])
    run("for weight in model.weights: np.testing.assert_array_equal(*weight.value.values)")
    assert "2 devices: " in "".join(map(run, cells))
    assert "None of the checks failed" in run(selftest)
