"""What reclaim costs: memory, upstream traffic, and the time that a recovery takes."""
