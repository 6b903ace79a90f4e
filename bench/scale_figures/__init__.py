"""How the cost of locks grows, and what a rate needs."""
