"""What several tests or benchmarks share. Nothing imports a test module.

`harness` runs a test on several ranks, and `references` computes what plain Keras gives. The
subpackages mirror the test folders, and hold their shared models, data and checks.
"""
