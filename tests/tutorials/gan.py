"""Two models, two optimizers and one step (tensorflow.org, "Deep convolutional generative
adversarial network").
"""

import keras
import numpy as np
import tensorflow as tf

BATCH = 8


def init(seed):
    return keras.initializers.RandomNormal(stddev=0.1, seed=seed)


def train(strategy):
    rng = np.random.default_rng(3)
    images = rng.normal(size=(36, 12)).astype("float32")
    noise = rng.normal(size=(36, 4)).astype("float32")
    dataset = strategy.experimental_distribute_dataset(
        tf.data.Dataset.from_tensor_slices((images, noise)).batch(BATCH)
    )
    with strategy.scope():
        cross_entropy = keras.losses.BinaryCrossentropy(from_logits=True, reduction="none")
        generator = keras.Sequential(
            [
                keras.Input((4,)),
                keras.layers.Dense(10, kernel_initializer=init(1)),
                keras.layers.LeakyReLU(),
                keras.layers.Dense(12, activation="tanh", kernel_initializer=init(2)),
            ]
        )
        discriminator = keras.Sequential(
            [
                keras.Input((12,)),
                keras.layers.Dense(10, kernel_initializer=init(3)),
                keras.layers.LeakyReLU(),
                keras.layers.Dense(1, kernel_initializer=init(4)),
            ]
        )
        generator_optimizer = keras.optimizers.Adam(1e-2)
        discriminator_optimizer = keras.optimizers.Adam(1e-2)

    def mean(losses):
        return tf.nn.compute_average_loss(losses, global_batch_size=BATCH)

    def train_step(real, seeds):
        with tf.GradientTape() as of_generator, tf.GradientTape() as of_discriminator:
            fake = generator(seeds, training=True)
            real_output = discriminator(real, training=True)
            fake_output = discriminator(fake, training=True)
            generator_loss = mean(cross_entropy(tf.ones_like(fake_output), fake_output))
            real_loss = mean(cross_entropy(tf.ones_like(real_output), real_output))
            discriminator_loss = real_loss + mean(
                cross_entropy(tf.zeros_like(fake_output), fake_output)
            )
        for tape, loss, model, optimizer in (
            (of_generator, generator_loss, generator, generator_optimizer),
            (of_discriminator, discriminator_loss, discriminator, discriminator_optimizer),
        ):
            gradients = tape.gradient(loss, model.trainable_variables)
            optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))
        return generator_loss, discriminator_loss

    @tf.function
    def step(batch):
        return strategy.reduce("SUM", strategy.run(train_step, batch), axis=None)

    losses = [[float(loss) for loss in step(batch)] for _ in range(2) for batch in dataset]
    return [losses, generator(noise[:3]).numpy()]
