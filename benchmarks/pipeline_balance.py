"""How evenly the default balance divides distilgpt2 into 2 stages; needs the extra `hub`, and
downloads 350 MB.

    python benchmarks/pipeline_balance.py              about 2 minutes

Prints the median time of each stage's forward and backward pass, the last with the loss, and the
share of the heavier one. Writes benchmarks/results/pipeline_balance.json.
"""

import argparse
import logging
import statistics
import time

PRESET = "hf://distilbert/distilgpt2"
REPEATS = 7


def main() -> None:
    import common

    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--samples", type=int, default=1, help="of a micro-batch")
    parser.add_argument("--length", type=int, default=128, help="tokens of a sample")
    arguments = parser.parse_args()
    layers, times_s = measure(arguments.samples, arguments.length)
    medians_s = [statistics.median(each) for each in times_s]
    share = max(medians_s) / sum(medians_s)
    for names, median_s in zip(layers, medians_s, strict=True):
        print(f"{names[0]} to {names[-1]}: {median_s:.2f} s")
    print(f"the heavier stage has {share:.1%} of the work")
    common.write(
        "pipeline_balance",
        {**vars(arguments), "layers": layers, "stage_s": times_s, "heaviest_share": share},
    )


def measure(samples: int, length: int) -> tuple[list[list[str]], list[list[float]]]:
    """The layers and the times of each stage; stages take turns, so that other load slows both
    alike.
    """
    import keras
    import keras_hub
    import tensorflow as tf

    from tfdist.pipeline import PipelineModel
    from tfdist.pipeline.layers.keras_versions import build_metrics
    from tfdist.pipeline.stages import Stages

    logging.getLogger("tfdist.pipeline").addHandler(logging.StreamHandler())
    logging.getLogger("tfdist.pipeline").setLevel(logging.DEBUG)
    plain = keras_hub.models.GPT2CausalLM(keras_hub.models.GPT2Backbone.from_preset(PRESET))
    model = PipelineModel(plain, ["CPU:0"] * 2, "gpipe")
    model.compile("sgd", keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    tokens = tf.random.stateless_uniform(
        (samples, length), (0, 0), 0, plain.backbone.vocabulary_size, tf.int32
    )
    batch = {"token_ids": tokens, "padding_mask": tf.ones_like(tokens)}, tokens, None
    build_metrics(model, batch)
    stages = Stages(model)
    forward = tf.function(
        lambda: stages.forward(0, stages.enter(batch, 1.0), stages.read(0)), autograph=False
    )
    backward = tf.function(
        lambda back, saved: stages.backward(0, back, saved, stages.read(0)), autograph=False
    )

    @tf.function(autograph=False)
    def last(minibatch):
        minibatch, saved = stages.forward(1, minibatch, stages.read(1))
        return stages.backward(1, stages.loss_gradients(minibatch), saved, stages.read(1))

    first_s = []
    last_s = []
    for _ in range(1 + REPEATS):  # the first round traces
        start_s = time.perf_counter()
        minibatch, saved = forward()
        middle_s = time.perf_counter()
        back = last(minibatch)[0]
        last_s.append(time.perf_counter() - middle_s)
        backward(back, saved)
        first_s.append(time.perf_counter() - start_s - last_s[-1])
    return [[layer.name for layer in part.model.layers] for part in model._hidden.cut.parts], [
        first_s[1:],
        last_s[1:],
    ]


if __name__ == "__main__":
    main()
