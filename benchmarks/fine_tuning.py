"""How much host memory does it take to load and fine-tune a pretrained model with `shard_weights`?

    .venv-hub/bin/python benchmarks/fine_tuning.py      downloads GPT-2; Linux only

One plain Keras process and a job on CPUs each load the task by `from_preset` and train it with
LoRA on the same global batches of text. Memory is resident, without mapped files, and counted above
a process that has imported KerasHub and created its strategy. This process samples it every 20 ms.
The job then writes three checkpoints, and counts the bytes of the files that each one adds.
"""

import argparse
import json
import math
import pathlib
import select
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

import common

MIB = 2**20
PHASES = ("loading", "fit")
SAMPLE_S = 0.02
TEXTS = [
    "A function returns a value to its caller.",
    "Every object has a type.",
    "Loops end.",
    "Import it.",
]
Figures = dict[str, float | list[float]]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--preset", default="hf://openai-community/gpt2")
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--length", type=int, default=16, help="tokens of each of four sequences")
    parser.add_argument("--steps", type=int, default=4)
    parser.add_argument("--output", type=pathlib.Path, help="instead of the stored results")
    parser.add_argument("--checkpoints", type=pathlib.Path, help=argparse.SUPPRESS)
    parser.add_argument("--worker", choices=("plain", "sharded"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(options)
        return

    worker = [__file__, *sys.argv[1:], "--worker"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(2) as pool:
        jobs = (
            [subprocess.Popen([sys.executable, *worker, "plain"], **pipes)],
            common.start_ranks(options.ranks, *worker, "sharded", "--checkpoints", folder),
        )
        plain, sharded = pool.map(measure, jobs, (PHASES, (*PHASES, "checkpoints")))
    results = {"preset": options.preset, "plain": plain, "sharded": sharded}
    if options.output:
        options.output.write_text(json.dumps(results, indent=1) + "\n")
    else:
        common.write("fine_tuning", results)


def measure(ranks: list[subprocess.Popen], phases: tuple[str, ...]) -> dict[str, Figures]:
    """Returns each phase's memory in MiB, with what rank 0 has reported at its end."""
    try:
        _, samples = follow_phase(ranks)
        empty = samples[-1]
        figures = {}
        for phase in phases:
            for rank in ranks:
                print(file=rank.stdin, flush=True)
            report, samples = follow_phase(ranks)
            used = [
                [round((now - start) / MIB) for now, start in zip(sample, empty, strict=True)]
                for sample in samples
            ]
            figures[phase] = report | {
                "peak_of_all_mib": max(map(sum, used)),
                "peak_mib": list(map(max, zip(*used, strict=True))),
                "end_mib": used[-1],
            }
            print(f"{phase}, {len(ranks)} processes: {figures[phase]}", flush=True)
        for rank in ranks:
            rank.stdin.close()
        if any(rank.wait() for rank in ranks):
            sys.exit("A rank has failed after its last phase.")
        return figures
    finally:
        for rank in ranks:
            rank.kill()
            rank.wait()


def follow_phase(ranks: list[subprocess.Popen]) -> tuple[Figures, list[list[int]]]:
    """Returns rank 0's report, and samples of each rank's bytes until all have reported."""
    reports = {}
    samples = []
    while len(reports) < len(ranks):
        time.sleep(SAMPLE_S)
        for stream in select.select([rank.stdout for rank in ranks], [], [], 0)[0]:
            line = stream.readline()
            if not line:
                sys.exit("A rank has ended early.")
            reports[stream] = common.parse_result(line)
        samples.append([resident_bytes(rank.pid) for rank in ranks])
    return reports[ranks[0].stdout], samples


def resident_bytes(pid: int) -> int:
    lines = pathlib.Path(f"/proc/{pid}/status").read_text().splitlines()
    fields = ("RssAnon", "RssShmem")
    return sum(1024 * int(line.split()[1]) for line in lines if line.startswith(fields))


def work(options: argparse.Namespace) -> None:
    reports = sys.stdout
    sys.stdout = sys.stderr  # so that each line of the pipe is a report

    def end_phase(**report: object) -> None:
        print("RESULT", json.dumps(report), file=reports, flush=True)
        sys.stdin.readline()

    import keras
    import keras_hub

    if options.worker == "sharded":
        import tfdist

        tfdist.distribute(["CPU:0"], shard_weights=True)
    keras.ops.zeros(1)  # initializes TensorFlow
    end_phase()

    model = keras_hub.models.CausalLM.from_preset(options.preset)
    end_phase(model_mib=round(4 * model.count_params() / MIB))

    model.preprocessor.sequence_length = options.length
    model.backbone.enable_lora(4)
    model.compile(keras.optimizers.AdamW(1e-4))
    model.fit(TEXTS * options.steps, batch_size=len(TEXTS), shuffle=False, verbose=0)
    end_phase()

    if options.checkpoints:
        trained = [*model.trainable_weights, *model.optimizer.variables]
        trained_bytes = 4 * sum(math.prod(variable.shape) for variable in trained)
        end_phase(trained_bytes=trained_bytes, new_bytes=save(model, options.checkpoints))


def save(model, folder: pathlib.Path) -> list[int]:
    """Returns the bytes that each of three checkpoints adds; a hard link adds none."""
    import tfdist

    seen = set()
    new_bytes = []
    for epochs in (1, 2, 3):
        # `fit` returns when the checkpoint is complete, and the next one resumes from it.
        callback = tfdist.callbacks.CheckpointAndResume(folder)
        model.fit(TEXTS, batch_size=len(TEXTS), epochs=epochs, verbose=0, callbacks=[callback])
        stats = [path.stat() for path in folder.rglob("*") if path.is_file()]
        sizes = {(stat.st_ino, stat.st_mtime_ns): stat.st_size for stat in stats}
        new_bytes.append(sum(size for file, size in sizes.items() if file not in seen))
        seen.update(sizes)
    return new_bytes


if __name__ == "__main__":
    main()
