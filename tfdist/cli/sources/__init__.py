"""The inputs of `tfdist plan`.

Start with `gradients`, which loads a model and lists its gradients. `tensors` traces the model's
memory, `layers` times its layers, `network` reads or measures the links, and `costs` times
compression. Importing `tensors`, `layers` or `costs` starts TensorFlow, so they are imported only
when needed.
"""
