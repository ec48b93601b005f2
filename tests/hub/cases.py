"""Fine-tuning with each feature, on two ranks and in one plain Keras process."""

import keras

import tfdist

_OPTIONS = {
    "shard_optimizer": {"shard_optimizer": True},
    "shard_weights": {"shard_weights": True},
    "gpipe": {"pipelined": 2, "loss_reduction": "mean"},
}


def for_one_process(features):
    """The features that change the result; cases that agree on them share a reference."""
    return [name for name in features if name in ("lora", "bfloat16", "accumulation")]


def distribute(features, **options):
    return tfdist.distribute(
        **{key: value for name in features for key, value in _OPTIONS.get(name, {}).items()},
        **options,
    )


def fine_tune(build, data, features, epochs, **adam):
    """Returns the trained KerasHub model and its history."""
    keras.config.set_dtype_policy("mixed_bfloat16" if "bfloat16" in features else "float32")
    history = {}
    for last in (epochs // 2, epochs) if "resumed" in features else (epochs,):
        keras.utils.set_random_seed(0)
        model = build()
        if "lora" in features:
            model.backbone.enable_lora(4)
        if "gpipe" in features:
            model = tfdist.pipeline.PipelineModel(model, schedule="gpipe", microbatches=2)
        model.compile(
            keras.optimizers.Adam(
                **adam, gradient_accumulation_steps=2 if "accumulation" in features else None
            ),
            keras.losses.SparseCategoricalCrossentropy(from_logits=True),
            metrics=None,
            weighted_metrics=[keras.metrics.SparseCategoricalAccuracy("accuracy")],
            jit_compile="xla" in features,
        )
        callbacks = (
            [
                tfdist.callbacks.CheckpointAndResume(
                    "run", every_epochs=epochs // 2, restore_history=False
                )
            ]
            if "resumed" in features
            else []
        )
        fitted = model.fit(data(), epochs=last, callbacks=callbacks, shuffle=False, verbose=0)
        history = {name: history.get(name, []) + values for name, values in fitted.history.items()}
    assert len(history["loss"]) == epochs
    return model.unpipelined() if "gpipe" in features else model, history
