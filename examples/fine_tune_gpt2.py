"""Fine-tunes KerasHub's distilgpt2 on Python's language reference, samples it and saves a preset.

    pip install '.[hub,mpi]'
    tfdist run -np 2 examples/fine_tune_gpt2.py
        all weights
    tfdist run -np 2 examples/fine_tune_gpt2.py --lora 4
        LoRA of rank 4
    tfdist run -np 2 examples/fine_tune_gpt2.py --shard weights --text book.txt
        less memory, and your own text

Without the call of `tfdist.distribute` it is an ordinary KerasHub script. The first run downloads
350 MB from Hugging Face.
"""

import argparse
import pathlib
from pydoc_data.topics import topics

import keras
import keras_hub
import tensorflow as tf

import tfdist

SHARDING = {"none": {}, "optimizer": {"shard_optimizer": True}, "weights": {"shard_weights": True}}


def load_passages(file: pathlib.Path | None, length: int) -> list[str]:
    """Splits a text into passages of about `length` tokens.

    The model's preprocessor pads or truncates them.
    """
    words = (
        file.read_text(encoding="utf-8")
        if file
        else " ".join(topics[name] for name in sorted(topics))
    ).split()
    count = max(1, length * 2 // 3)
    return [" ".join(words[start : start + count]) for start in range(0, len(words), count)]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--preset",
        default="hf://distilbert/distilgpt2",
        help="the name or folder of a causal language model",
    )
    parser.add_argument(
        "--text", type=pathlib.Path, metavar="FILE", help="a UTF-8 file to train on"
    )
    parser.add_argument(
        "--lora", type=int, default=0, metavar="RANK", help="train only LoRA adapters of this rank"
    )
    parser.add_argument(
        "--shard", choices=SHARDING, default="none", help="set shard_optimizer or shard_weights"
    )
    parser.add_argument("--steps", type=int, default=50)
    parser.add_argument("--batch-size", type=int, default=8, help="the global batch size")
    parser.add_argument("--length", type=int, default=64, help="tokens per sequence")
    parser.add_argument("--prompt", default="A class definition")
    parser.add_argument("--out", default="results/gpt2", help="the folder of the fine-tuned preset")
    args = parser.parse_args()
    passages = load_passages(args.text, args.length)
    if not passages:
        parser.error(f"{args.text} has no text")

    tfdist.distribute(**SHARDING[args.shard])  # the added line

    keras.utils.set_random_seed(0)
    dataset = (
        tf.data.Dataset.from_tensor_slices(passages)
        .shuffle(len(passages))
        .repeat()
        .batch(args.batch_size)
    )
    model = keras_hub.models.CausalLM.from_preset(args.preset)
    model.preprocessor.sequence_length = args.length
    if args.lora:
        model.backbone.enable_lora(args.lora)
    model.compile(keras.optimizers.AdamW(1e-3 if args.lora else 5e-5, global_clipnorm=1.0))
    model.fit(dataset, steps_per_epoch=args.steps, shuffle=False)
    print(model.generate(args.prompt, max_length=args.length))
    model.save_to_preset(args.out)


if __name__ == "__main__":
    main()
