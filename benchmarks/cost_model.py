"""Does the cost model predict what is measured?

    sudo python benchmarks/cost_model.py

Two test hosts with two processes each, at 1 Gbit/s. The constants are measured as `tfdist plan` and
algorithm="auto" do; then each plan is timed at 1, 10 and 100 MB. Prints predicted over measured.
Writes results/cost_model.json and .png.
"""

import argparse
import pathlib
import statistics
import time

import common
import hosts
import numpy as np

SIZES_BYTES = (10**6, 10**7, 10**8)
RATE_MBIT = 1000


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Compares predicted and measured times of plans between two test hosts."
    )
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    if options.worker:
        work(options.rounds)
        return
    results = hosts.run_on_hosts(__file__, RATE_MBIT, options.rounds, per_host=2)
    for row in results["rows"]:
        row["ratio"] = row["predicted_s"] / row["measured_s"]
        print(
            f"{row['size_bytes'] / 1e6:5g} MB  {row['algorithm']:20} predicted "
            f"{1000 * row['predicted_s']:8.2f} ms, measured {1000 * row['measured_s']:8.2f} ms, "
            f"ratio {row['ratio']:.3f}"
        )
    plot(results, common.write("cost_model", results, threads="one a process"))


def work(rounds: int) -> None:
    from tfdist.cluster.topology import Topology
    from tfdist.comm.backends.communicator import create_communicator
    from tfdist.comm.backends.p2p.measure import measure_network
    from tfdist.comm.backends.p2p.plan_runner import PlanRunner
    from tfdist.plans.algorithms import PLANS, predict_s

    control, engine = communicator = create_communicator("mpi")
    topology = Topology(control.all_gather_host_names(), (1,) * control.size)
    network = measure_network(communicator, topology)
    runner = PlanRunner(engine.transport)
    rows = []
    for size_bytes in SIZES_BYTES:
        array = np.zeros(size_bytes // 4, np.float32)
        for name, predicted_s in predict_s(topology.groups, size_bytes, network).items():
            steps = runner.compile(PLANS[name](topology.groups, array.size), 4)
            times_s = []
            for _ in range(rounds):
                control.all_gather_array(np.zeros(1, np.int64))
                begin = time.perf_counter()
                runner.run(steps, array)
                times_s.append(time.perf_counter() - begin)
            measured_s = float(
                control.all_gather_array(np.array([statistics.median(times_s)])).max()
            )
            rows.append(
                {
                    "size_bytes": size_bytes,
                    "algorithm": name,
                    "predicted_s": predicted_s,
                    "measured_s": measured_s,
                }
            )
    if control.rank == 0:
        common.tell({"network": network.to_dict(), "rows": rows})


def plot(results: dict, path: pathlib.Path) -> None:
    import matplotlib

    matplotlib.use("Agg")
    import matplotlib.pyplot as plt

    figure, panel = plt.subplots(figsize=(5, 4.5), layout="constrained")
    for name in dict.fromkeys(row["algorithm"] for row in results["rows"]):
        rows = [row for row in results["rows"] if row["algorithm"] == name]
        panel.loglog(
            [row["measured_s"] for row in rows],
            [row["predicted_s"] for row in rows],
            "o",
            label=name,
            alpha=0.7,
        )
    ends = [0.005, 2]
    panel.loglog(ends, ends, color="black", linewidth=0.8)
    panel.fill_between(
        ends,
        [0.8 * end for end in ends],
        [1.2 * end for end in ends],
        alpha=0.2,
        label="within 20 %",
    )
    panel.set(xlabel="measured, s", ylabel="predicted, s", title="2 hosts x 2 processes, 1 Gbit/s")
    panel.legend()
    figure.savefig(path, dpi=120)
    plt.close(figure)


if __name__ == "__main__":
    main()
