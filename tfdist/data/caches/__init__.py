"""Chooses the files of `Dataset.cache` for each rank, since a cache file allows only one writer."""
