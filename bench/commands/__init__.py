"""The subcommands of bench/run. Each module has a `main` that parses `sys.argv`, and returns the exit status."""
