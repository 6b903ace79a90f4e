"""Lockgate beside other lock systems; see bench/run compare."""
