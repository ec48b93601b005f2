"""The files of `Dataset.cache`, which allow only one writer."""
