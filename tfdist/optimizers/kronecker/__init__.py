"""The parts of `KFAC`, which approximates a layer's curvature by a Kronecker product.

Start with `curvature`, which holds the two factors of each layer and updates them across ranks.
`layer_taps` records layer inputs and output gradients, `blocks` turns them into factors, and
`inverses` inverts those. `microbatches` connects all this to pipelines.
"""
