"""Elastic training: the job continues when ranks are lost, and workers may join it."""
