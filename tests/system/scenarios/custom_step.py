"""Trains with a class-weighted focal loss and manual clipping: tfdist run -np 2 custom_step.py
OUTPUT.
"""

import common
import keras
import tensorflow as tf

args = common.parser.parse_args()
if not args.plain:
    import tfdist

    tfdist.distribute()


class FocalClassifier(keras.Sequential):
    def train_step(self, data):
        x, y = data
        importance = tf.gather([1.0, 2.0, 5.0], y)
        with tf.GradientTape() as tape:
            p = tf.reduce_sum(self(x, training=True) * tf.one_hot(y, 3), axis=1)
            loss = -tf.reduce_sum(importance * (1 - p) ** 2 * tf.math.log(p)) / tf.reduce_sum(
                importance
            )
        gradients, norm = tf.clip_by_global_norm(tape.gradient(loss, self.trainable_weights), 0.5)
        self.optimizer.apply(gradients, self.trainable_weights)
        return {"focal": loss, "norm": norm}


model = common.build_model(model_class=FocalClassifier)
model.compile(keras.optimizers.SGD(0.2))
history = model.fit(*common.load_data(245), batch_size=32, epochs=4)
common.report(args.output, model, **history.history)
