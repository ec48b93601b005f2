"""`tfdist member`: elastic training without a central launcher."""
