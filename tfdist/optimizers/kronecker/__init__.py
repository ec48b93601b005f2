"""The parts of `KFAC`, which approximates a layer's curvature by the Kronecker product of two
factors.
"""
