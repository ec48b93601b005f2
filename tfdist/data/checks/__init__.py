"""What ranks compare of their input, and how a difference is explained."""
