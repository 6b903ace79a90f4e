"""Runs unmodified lock libraries through Lockgate and directly on Redis, for the tests and for bench/run fair."""
