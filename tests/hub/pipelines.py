"""What test_hub_pipelines.py runs."""

import keras
import keras_hub
import numpy as np

from tests.hub import tiny
from tests.support.references import plain_reference
from tfdist.pipeline import PipelineModel

TEXTS = ["the cat", "a", "that dog ran", "no"]


def text_and_lora():
    def results(wrap):
        keras.utils.set_random_seed(0)
        task = tiny.causal_lm(takes_text=True)
        task.backbone.enable_lora(2)
        model = wrap(task)
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        model.compile(keras.optimizers.SGD(1.0), loss, weighted_metrics=None, jit_compile=False)
        history = model.fit(
            TEXTS,
            batch_size=4,
            epochs=2,
            validation_data=(np.array(TEXTS),),
            shuffle=False,
            verbose=0,
        ).history
        task = task if model is task else model.unpipelined()
        task.sampler = keras_hub.samplers.GreedySampler()
        task.jit_compile = False
        return task.generate("the"), np.concatenate(
            [history["loss"], history["val_loss"], *map(np.ravel, task.get_weights())]
        )

    actual = results(lambda task: PipelineModel(task, ["CPU:0"] * 2, "1f1b"))
    expected = plain_reference("text and LoRA", lambda: results(lambda task: task))
    assert actual[0] == expected[0]
    np.testing.assert_allclose(actual[1], expected[1], atol=1e-5)

    masked = keras_hub.models.DistilBertMaskedLM(tiny.classifier().backbone)
    pipeline = PipelineModel(masked, ["CPU:0"] * 2, "gpipe", balance="parameters")
    # The head is still tied.
    assert len(pipeline.trainable_weights) == len(masked.trainable_weights)
