"""Resumes after SIGTERM when it is run again: tfdist run -np 2 preemptible.py OUTPUT."""

import time

import common
import keras

args = common.parser.parse_args()
if not args.plain:
    import tfdist

    tfdist.distribute()


class PrintStep(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs=None):
        print(f"finished step {int(self.model.optimizer.iterations.numpy())}.", flush=True)
        time.sleep(0.05)  # leaves time to send a signal


model = common.build_model()
model.compile(keras.optimizers.Adam(0.01), "sparse_categorical_crossentropy")
callbacks = (
    [] if args.plain else [tfdist.callbacks.CheckpointAndResume(args.output / "checkpoints")]
)
model.fit(
    *common.load_data(640), batch_size=16, epochs=3, verbose=0, callbacks=[*callbacks, PrintStep()]
)
common.report(args.output, model)
