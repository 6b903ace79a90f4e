"""A differential test for harm to data. `check_harm.py` runs it, and docs/contributing/testing/harm.md describes it."""
