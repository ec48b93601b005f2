"""The process group: collectives, their order, and the backends that carry them."""
