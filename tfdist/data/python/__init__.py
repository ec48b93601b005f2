"""Sources outside of `tf.data`: `PyDataset`, Grain and PyTorch's `DataLoader`."""
