"""Measures what locks cost: upstream, in the proxy, and in time. `bench/run locks` is the way in."""
