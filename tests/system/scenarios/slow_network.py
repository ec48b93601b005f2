"""Counts the bytes that training sends: tfdist run -H a,b slow_network.py OUTPUT --compression
powersgd.
"""

import pathlib

import common
import keras

import tfdist

common.parser.add_argument("--compression")
args = common.parser.parse_args()
tfdist.distribute(compression=args.compression)

model = common.build_model(width=256, depth=2)
model.compile(keras.optimizers.Adam(0.003), "sparse_categorical_crossentropy", metrics=["accuracy"])
counter = pathlib.Path("/sys/class/net/eth0/statistics/tx_bytes")
before = int(counter.read_text())
history = model.fit(
    *common.load_data(2048), batch_size=64, epochs=5, validation_data=common.load_data(512, seed=1)
)
common.report(args.output, model, sent_bytes=int(counter.read_text()) - before, **history.history)
