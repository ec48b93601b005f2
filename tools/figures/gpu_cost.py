"""The tables of gpu_cost.json. A factor in parentheses is relative to plain Keras."""

from statistics import median
from typing import Any

from tools.figures.tables import Rows, with_range

MIB = 2**20
MODELS = {
    "resnet50": "ResNet-50",
    "bert": "BERT, 4 layers",
    "llama": "Llama 1B",
    "llama_lora": "Llama 1B, LoRA",
    "llama_remat": "Llama 1B, `RematScope`",
    "mobilenet": "MobileNet (held out)",
    "vit": "ViT, 6 layers (held out)",
}
TWO_HOSTS = {
    "flat": "flat",
    "hierarchical": "hierarchical",
    "hierarchical_fp16": "hierarchical, fp16",
}
ONLY_TIMED = ("1.4.0", "horovod", "plain_keras_2", "restart", "plain_restart")
Figures = dict[str, Any]


def of_this_version(results: dict[str, Any]) -> dict[str, Any]:
    """Leaves out the earlier release, since the manual describes only the present one."""
    models = results["models"]
    return {
        "models": {
            model: {side: figures for side, figures in sides.items() if side != "1.4.0"}
            for model, sides in models.items()
        }
    }


def gpu_step(results: dict[str, Any]) -> Rows:
    """Gives what each side adds to its baseline's step, from the turns that alternated."""
    yield [
        "Model",
        "Side",
        "Baseline at 30 ms",
        "Added at 30 ms",
        "Added at 200 ms",
        "Baseline's CPU time",
        "Added CPU time",
    ]
    for model, sides in results["models"].items():
        for side, figures in sides.items():
            turns = [turn for turn in figures["turns"] if "baseline_cpu_ms" in turn]
            short, long = ([turn for turn in turns if turn["kernels_ms"] == ms] for ms in (30, 200))
            if short and side not in (*TWO_HOSTS, "restart"):
                yield [
                    MODELS.get(model, model),
                    side,
                    f"{median(turn['baseline_step_ms'] for turn in short):.1f}",
                    _added(short, "step_ms"),
                    _added(long, "step_ms"),
                    f"{median(turn['baseline_cpu_ms'] for turn in short):.1f}",
                    _added(short, "cpu_ms"),
                ]


def gpu_first_step(results: dict[str, Any]) -> Rows:
    yield ["Model", "Side", "Baseline, s", "A rank, s", "Ratio"]
    for model, sides in results["models"].items():
        for side, figures in sides.items():
            base_s, own_s = figures.get("baseline_first_step_cpu_s"), figures["first_step_cpu_s"]
            if base_s and side not in TWO_HOSTS:
                times = [f"{base_s:.1f}", f"{own_s:.1f}", f"{own_s / base_s:.2f}"]
                yield [MODELS.get(model, model), side, *times]


def _added(turns: list[Figures], name: str) -> str:
    added = [turn[name] - turn[f"baseline_{name}"] for turn in turns]
    return f"{median(added):.1f} ({min(added):.1f} to {max(added):.1f})" if added else ""


def gpu_cost(results: dict[str, Any]) -> Rows:
    yield [
        "Model",
        "Side",
        "Peak MiB",
        "Gradient MiB",
        "Kernel GB",
        "Launches",
        "Host waits",
        "NCCL calls",
        "NCCL MiB",
        "Compilations",
        "KiB to the host per epoch",
    ]
    for model, sides in results["models"].items():
        for side, figures in sides.items():
            if side not in (*TWO_HOSTS, *ONLY_TIMED):
                plain = None if side == "plain" else sides.get("plain")
                yield [MODELS.get(model, model), side, *_cells(figures, plain)]


def gpu_hosts(results: dict[str, Any]) -> Rows:
    yield [
        "Model",
        "Network, ms",
        "All-reduce",
        "NCCL calls",
        "MiB between hosts, per GPU",
        "Of these, after the backward pass",
        "Modelled step, ms",
        "Over flat, alternating",
    ]
    for model, all_sides in results["models"].items():
        sides = {side: figures for side, figures in all_sides.items() if side in TWO_HOSTS}
        networks_ms = {turn["network_ms"] for side in sides.values() for turn in side["turns"]}
        for network_ms in sorted(networks_ms):
            for side, figures in sides.items():
                turns = [turn for turn in figures["turns"] if turn["network_ms"] == network_ms]
                if turns:
                    names = [MODELS.get(model, model), f"{network_ms:g}", TWO_HOSTS[side]]
                    yield [*names, str(figures["nccl_calls"]), *_traffic(turns), *_times(turns)]


def _traffic(turns: list[Figures]) -> list[str]:
    sent_bytes = median(turn["network_bytes"] for turn in turns)
    late_bytes = median(turn["late_network_bytes"] for turn in turns)
    return [f"{sent_bytes / MIB:,.1f}", f"{100 * late_bytes / sent_bytes:.1f} %"]


def _times(turns: list[Figures]) -> list[str]:
    times = [turn["step_ms"] for turn in turns]
    alternating = [turn for turn in turns if "baseline_step_ms" in turn]
    ratios = [turn["step_ms"] / turn["baseline_step_ms"] for turn in alternating]
    return [
        f"{median(times):.0f} ({min(times):.0f} to {max(times):.0f})" if times else "",
        with_range(ratios) if ratios else "",
    ]


def _cells(figures: Figures, plain: Figures | None) -> list[str]:
    def compared(name: str, unit: float, digits: int = 0) -> str:
        text = f"{figures[name] / unit:,.{digits}f}"
        return f"{text} ({figures[name] / plain[name]:.2f}x)" if plain else text

    return [
        compared("peak_bytes", MIB),
        f"{figures['gradient_bytes'] / MIB:,.0f}",
        compared("kernel_bytes", 1e9, digits=1),
        f"{figures['launches']:,}",
        str(figures["host_waits"]),
        str(figures["nccl_calls"]),
        f"{figures['nccl_bytes'] / MIB:,.0f}",
        str(figures["compilations"]),
        f"{figures['epoch_bytes_to_host'] / 1024:,.0f}",
    ]
