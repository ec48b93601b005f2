"""A GAN with two tapes, whose step is a method with a signature."""

import horovod.tensorflow as hvd
import tensorflow as tf

from tests.horovod_api import parts

hvd.init()
parts.pin_gpu(hvd)


class Gan:
    def __init__(self):
        self.generator = parts.network(hvd.rank(), outputs=parts.FEATURES)
        self.critic = parts.network(10 + hvd.rank(), outputs=1)
        self.optimizers = [parts.optimizers.Adam(0.01, 0.5) for _ in range(2)]
        hvd.broadcast_variables(self.generator.variables + self.critic.variables, 0)

    @tf.function(
        jit_compile=parts.jit(), input_signature=[tf.TensorSpec([None, parts.FEATURES])] * 2
    )
    def step(self, real, noise):
        with tf.GradientTape() as first, hvd.DistributedGradientTape(tf.GradientTape()) as second:
            scores = self.critic(self.generator(noise))
            losses = [
                tf.reduce_mean(tf.nn.softplus(-scores)),
                tf.reduce_mean(tf.nn.softplus(scores) + tf.nn.softplus(-self.critic(real))),
            ]
        tapes = [hvd.DistributedGradientTape(first, op=hvd.Sum), second]
        weights = [self.generator.trainable_variables, self.critic.trainable_variables]
        gradients = [tape.gradient(*pair) for tape, *pair in zip(tapes, losses, weights)]
        for optimizer, *pair in zip(self.optimizers, gradients, weights):
            optimizer.apply_gradients(zip(*pair))
        return tf.stack(hvd.grouped_allreduce(losses))


gan = Gan()
data = parts.batches((parts.samples(hvd.rank(), 22)[0] + 1, parts.samples(7 + hvd.rank(), 22)[0]))
losses = [gan.step(real, noise=noise).numpy() for real, noise in data]
result = {"weights": parts.weights_of(gan.generator, gan.critic), "losses": losses}
