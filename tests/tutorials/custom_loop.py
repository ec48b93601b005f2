"""A loop of one's own: losses divided by the global batch size, metrics, checkpoints
(tensorflow.org, "Custom training").
"""

import tempfile

import keras
import numpy as np
import tensorflow as tf

BATCH = 12


def train(strategy):
    rng = np.random.default_rng(0)
    images = rng.normal(size=(50, 8, 8, 1)).astype("float32")
    labels = (images.mean((1, 2, 3)) > 0).astype("int64")
    dataset = tf.data.Dataset.from_tensor_slices((images, labels))
    train_batches = strategy.experimental_distribute_dataset(
        dataset.shuffle(50, seed=1).batch(BATCH)
    )
    test_batches = strategy.experimental_distribute_dataset(dataset.take(20).batch(BATCH))
    with strategy.scope():
        loss_of_rows = keras.losses.SparseCategoricalCrossentropy(
            from_logits=True, reduction="none"
        )
        test_loss = keras.metrics.Mean()
        accuracy = keras.metrics.SparseCategoricalAccuracy()
        model = keras.Sequential(
            [
                keras.Input((8, 8, 1)),
                keras.layers.Conv2D(
                    4, 3, activation="tanh", kernel_initializer=keras.initializers.GlorotUniform(1)
                ),
                keras.layers.MaxPooling2D(),
                keras.layers.Flatten(),
                keras.layers.Dense(2, kernel_initializer=keras.initializers.GlorotUniform(2)),
            ]
        )
        optimizer = keras.optimizers.Adam(0.01)
        checkpoint = tf.train.Checkpoint(optimizer=optimizer, model=model)

    def train_step(batch):
        x, y = batch
        with tf.GradientTape() as tape:
            predictions = model(x, training=True)
            loss = tf.nn.compute_average_loss(loss_of_rows(y, predictions), global_batch_size=BATCH)
        gradients = tape.gradient(loss, model.trainable_variables)
        optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))
        accuracy.update_state(y, predictions)
        return loss

    def test_step(batch):
        x, y = batch
        test_loss.update_state(loss_of_rows(y, model(x, training=False)))

    @tf.function
    def distributed_train_step(batch):
        return strategy.reduce(
            tf.distribute.ReduceOp.SUM, strategy.run(train_step, args=(batch,)), axis=None
        )

    @tf.function
    def distributed_test_step(batch):
        strategy.run(test_step, args=(batch,))

    seen = []
    with tempfile.TemporaryDirectory() as folder:
        for _ in range(3):
            losses = [float(distributed_train_step(batch)) for batch in train_batches]
            for batch in test_batches:
                distributed_test_step(batch)
            path = checkpoint.save(f"{folder}/ckpt")
            seen += [*losses, float(accuracy.result()), float(test_loss.result())]
            test_loss.reset_state()
            accuracy.reset_state()
        new_model = keras.models.clone_model(model)
        tf.train.Checkpoint(model=new_model).restore(path).expect_partial()
        return [*seen, new_model(images[:5]).numpy()]
