"""The models, workers and jobs of scaling.py."""
