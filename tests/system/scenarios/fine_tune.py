"""Fine-tunes the model from pretrain.py with sharded weights: tfdist run -np 2 fine_tune.py
OUTPUT.
"""

import resource

import common
import keras

args = common.parser.parse_args()
if not args.plain:
    import tfdist

    tfdist.distribute(shard_weights=True)

model = keras.saving.load_model("pretrained.keras")
for layer in model.layers[:2]:
    layer.trainable = False
model.compile(keras.optimizers.Adam(2e-5), "sparse_categorical_crossentropy")
history = model.fit(*common.load_data(16), batch_size=16, epochs=2)
peak_bytes = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
common.report(args.output, model, peak_bytes=peak_bytes, **history.history)
