"""The parts of bench/topologies."""
