"""The inputs of `tfdist plan`: a model's gradients and layers, the network, and measured costs."""
