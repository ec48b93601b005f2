"""The table of gpu_cost.json. A factor in parentheses is relative to plain Keras."""

from statistics import median
from typing import Any

from tools.figures.tables import Rows, with_range

MIB = 2**20
MODELS = {
    "resnet50": "ResNet-50",
    "bert": "BERT, 4 layers",
    "llama": "Llama 1B",
    "llama_lora": "Llama 1B, LoRA",
    "mobilenet": "MobileNet (held out)",
    "vit": "ViT, 6 layers (held out)",
}
Figures = dict[str, Any]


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
        "Modelled step, ms",
        "Over plain, alternating",
        "CPU s to the first step",
        "KiB to the host per epoch",
    ]
    for model, sides in results["models"].items():
        for side, figures in sides.items():
            plain = None if side == "plain" else sides.get("plain")
            yield [MODELS.get(model, model), side, *_cells(figures, plain)]


def _cells(figures: Figures, plain: Figures | None) -> list[str]:
    def compared(name: str, unit: float, digits: int = 0) -> str:
        text = f"{figures[name] / unit:,.{digits}f}"
        return f"{text} ({figures[name] / plain[name]:.2f}x)" if plain else text

    times = figures["step_ms"]
    pairs = zip(times, figures.get("plain_step_ms", []), strict=False)
    ratios = [step_ms / plain_ms for step_ms, plain_ms in pairs]
    return [
        compared("peak_bytes", MIB),
        f"{figures['gradient_bytes'] / MIB:,.0f}",
        compared("kernel_bytes", 1e9, digits=1),
        f"{figures['launches']:,}",
        str(figures["host_waits"]),
        str(figures["nccl_calls"]),
        f"{figures['nccl_bytes'] / MIB:,.0f}",
        str(figures["compilations"]),
        f"{median(times):.0f} ({min(times):.0f} to {max(times):.0f})" if times else "",
        with_range(ratios) if ratios else "",
        f"{figures['first_step_cpu_s']:,.0f}",  # no ratio, since these runs do not alternate
        f"{figures['epoch_bytes_to_host'] / 1024:,.0f}",
    ]
