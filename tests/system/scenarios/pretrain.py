"""Saves a stand-in for a pretrained model, with about 200 MB of weights so that they outweigh fixed
overheads.
"""

import common

common.build_model(width=2048, depth=13).save("pretrained.keras")
