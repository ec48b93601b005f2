"""What does sharding cost in step time? Two ranks on one host, about 6 minutes.

    python benchmarks/sharded_steps.py [gpt2] [table] [pytorch]

gpt2      distilgpt2 with Adam, replicated and with `shard_weights`; needs .venv-hub.
table     A 2M x 64 embedding table under an MLP with SGD, replicated and with either sharding.
pytorch   A model of distilgpt2's shapes with DDP and with FSDP, over Gloo; needs .venv-peers.

The sides of a case take their steps in turn, in the same processes. Each ratio is the median over
the turns, with its range.
"""

import argparse
import functools
import json
import pathlib
import statistics
import subprocess
import time

import common

ROOT = pathlib.Path(__file__).resolve().parents[1]
ENVIRONMENTS = {"gpt2": ".venv-hub", "table": ".venv", "pytorch": ".venv-peers"}
BATCH = 2
LENGTH = 64
VOCABULARY = 50257


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Step time with sharded weights, over replicated training."
    )
    parser.add_argument("cases", nargs="*", default=list(ENVIRONMENTS))
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        common.print_result({"gpt2": gpt2, "table": table, "pytorch": pytorch}[options.worker]())
        return
    path = common.RESULTS / "sharded_steps.json"
    cases = json.loads(path.read_text())["cases"] if path.exists() else {}
    for case in options.cases:
        programs = ROOT / ENVIRONMENTS[case] / "bin"
        launcher = [programs / "tfdist", "run", "-np", "2"]
        if case == "pytorch":
            launcher = [
                programs / "torchrun",
                "--master-addr",
                "127.0.0.1",
                "--nproc-per-node",
                "2",
            ]
        done = subprocess.run(
            [*launcher, __file__, "--worker", case], stdout=subprocess.PIPE, text=True, check=True
        )
        cases[case] = common.parse_result(done.stdout)
        print(case, cases[case], flush=True)
        common.write("sharded_steps", {"cases": cases})


def compare(steps: dict, turns: int) -> dict:
    """Times steps that return their loss.

    The first side is the baseline, and the first turn a warm-up.
    """
    seconds = {name: [] for name in steps}
    losses = {}
    for _ in range(1 + turns):
        for name, step in steps.items():
            start = time.perf_counter()
            losses[name] = float(step())
            seconds[name].append(time.perf_counter() - start)
    baseline = next(iter(seconds.values()))[1:]
    results = {}
    for name, (_, *times) in seconds.items():
        ratios = [ours / theirs for ours, theirs in zip(times, baseline, strict=True)]
        ratio, lowest, highest = (round(pick(ratios), 2) for pick in (statistics.median, min, max))
        step_ms = round(1000 * statistics.median(times), 1)
        results[name] = {
            "step_ms": step_ms,
            "ratio": ratio,
            "range": [lowest, highest],
            "last_loss": losses[name],
        }
    return results


def keras_steps(build, modes: list[str], x, y) -> dict:
    import keras

    import tfdist

    steps = {}
    for mode in ("replicated", *modes):
        with tfdist.HierarchicalStrategy(**({mode: True} if mode in modes else {})).scope():
            keras.utils.set_random_seed(0)
            steps[mode] = functools.partial(
                lambda model: model.train_on_batch(x, y, return_dict=True)["loss"], build()
            )
    return steps


def gpt2() -> dict:
    import keras
    import keras_hub
    import numpy as np

    def build():
        model = keras_hub.models.GPT2CausalLM(
            keras_hub.models.Backbone.from_preset("hf://distilbert/distilgpt2", dropout=0.0)
        )
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        model.compile(optimizer=keras.optimizers.Adam(1e-5), loss=loss, weighted_metrics=None)
        return model

    tokens = np.random.default_rng(0).integers(0, VOCABULARY, (BATCH, LENGTH + 1), "int32")
    x = {"token_ids": tokens[:, :-1], "padding_mask": np.ones((BATCH, LENGTH), "int32")}
    return compare(keras_steps(build, ["shard_weights"], x, tokens[:, 1:]), 7)


def table() -> dict:
    import keras
    import numpy as np

    def build():
        layers = [
            keras.layers.Embedding(2_000_000, 64),
            keras.layers.Flatten(),
            keras.layers.Dense(256, "relu"),
        ]
        model = keras.Sequential(
            [keras.Input((16,), dtype="int32"), *layers, keras.layers.Dense(1)]
        )
        model.compile("sgd", "mse")
        return model

    random = np.random.default_rng(0)
    x = random.integers(0, 2_000_000, (1024, 16), "int32")
    y = random.normal(size=(1024, 1)).astype("float32")
    return compare(keras_steps(build, ["shard_optimizer", "shard_weights"], x, y), 11)


def pytorch() -> dict:
    import torch
    from torch import nn
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.tokens, self.positions = (
                nn.Parameter(0.02 * torch.randn(rows, 768)) for rows in (VOCABULARY, 1024)
            )
            block = functools.partial(
                nn.TransformerEncoderLayer,
                768,
                12,
                3072,
                0.0,
                "gelu",
                batch_first=True,
                norm_first=True,
            )
            self.blocks = nn.ModuleList(block() for _ in range(6))
            self.norm = nn.LayerNorm(768)

        def forward(self, x):
            h = nn.functional.embedding(x, self.tokens) + self.positions[:LENGTH]
            for block in self.blocks:
                h = block(h, nn.Transformer.generate_square_subsequent_mask(LENGTH), is_causal=True)
            return self.norm(h) @ self.tokens.T

    def step(model, optimizer):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(
            model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten()
        )
        loss.backward()
        optimizer.step()
        return loss.detach()

    torch.distributed.init_process_group("gloo")
    mesh = init_device_mesh("cpu", (2,))
    models = {"DDP": nn.parallel.DistributedDataParallel(Model()), "FSDP": Model()}
    for module in (*models["FSDP"].blocks, models["FSDP"]):
        fully_shard(module, mesh=mesh)
    tokens = torch.randint(VOCABULARY, (BATCH, LENGTH + 1))[torch.distributed.get_rank() :: 2]
    results = compare(
        {
            name: functools.partial(step, m, torch.optim.Adam(m.parameters(), 1e-5))
            for name, m in models.items()
        },
        7,
    )
    torch.distributed.destroy_process_group()
    return results


if __name__ == "__main__":
    main()
