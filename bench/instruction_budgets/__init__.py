"""The regression gate for instruction counts."""
