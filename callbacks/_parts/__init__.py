"""Building blocks that several callbacks share."""
