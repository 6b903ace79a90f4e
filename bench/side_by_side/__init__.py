"""Measures Redis itself and the proxies in front of it side by side, in one run. `bench/run proxies` is the way in."""
