"""The parts of bench/run topologies."""
