"""Programs with hand-written update functions, on recorded transitions."""

import keras
import tensorflow as tf
from keras import ops

import tfdist
from tests.programs.common import (
    BATCH,
    CLASSES,
    integers,
    minimize,
    mlp,
    normal,
    SAMPLES,
    training_result,
)


def training_function(function):
    """Applies `tfdist.data_parallel` under a strategy, and `tf.function` in plain Keras."""
    if tf.distribute.has_strategy():
        return tfdist.data_parallel(function)
    return tf.function(function)


def ddpg():
    actor = mlp(4, 1, "tanh")
    critic = mlp(5, 1)
    target_critic = mlp(5, 1)
    target_critic.set_weights(critic.get_weights())
    optimizers = [keras.optimizers.Adam(), keras.optimizers.Adam()]

    @training_function
    def update(states, actions, rewards, next_states):
        targets = rewards + 0.99 * target_critic(tf.concat([next_states, actor(next_states)], 1))
        with tf.GradientTape() as tape:
            critic_loss = ops.mean(ops.square(targets - critic(tf.concat([states, actions], 1))))
        minimize(optimizers[0], tape, critic_loss, critic.trainable_weights)

        with tf.GradientTape() as tape:
            actor_loss = -ops.mean(critic(tf.concat([states, actor(states)], 1)))
        minimize(optimizers[1], tape, actor_loss, actor.trainable_weights)
        return critic_loss

    losses = []
    for _ in range(3):
        transitions = [tf.constant(normal(BATCH, width)) for width in (4, 1, 1, 4)]
        losses.append(float(update(*transitions)))
        pairs = zip(target_critic.get_weights(), critic.get_weights())
        target_critic.set_weights([0.9 * old + 0.1 * new for old, new in pairs])
    weights = actor.weights + critic.weights + target_critic.weights
    return training_result({"critic_loss": losses}, weights, optimizers)


def ppo():
    """Trains a policy on normalized advantages, and measures its divergence after each update."""
    actor = mlp(4, CLASSES)
    optimizer = keras.optimizers.Adam()

    def log_probabilities(states, actions):
        return ops.sum(ops.one_hot(actions, CLASSES) * ops.log_softmax(actor(states)), axis=1)

    @training_function
    def update(states, actions, recorded, advantages):
        advantages = (advantages - ops.mean(advantages)) / ops.std(advantages)
        with tf.GradientTape() as tape:
            ratio = ops.exp(log_probabilities(states, actions) - recorded)
            clipped = ops.where(advantages > 0, 1.2 * advantages, 0.8 * advantages)
            loss = -ops.mean(ops.minimum(ratio * advantages, clipped))
        minimize(optimizer, tape, loss, actor.trainable_weights)
        return ops.mean(recorded - log_probabilities(states, actions))

    states = normal(SAMPLES, 4)
    actions = integers(CLASSES, SAMPLES)
    recorded = log_probabilities(states, actions).numpy()
    advantages = normal(SAMPLES)
    divergences = [float(update(states, actions, recorded, advantages)) for _ in range(3)]
    return training_result({"kl": divergences}, actor.weights, [optimizer])


PROGRAMS = [ddpg, ppo]
