"""Lockgate beside other lock systems; see bench/compare."""
